"""The lines on an agent's socket are those that the last release writes and reads."""

import dataclasses
import json

import msgspec
import pytest

from collectors.agent.base.slots import ConnectedRank
from outrider.protocol.local_socket import launcher, rank
from outrider.protocol.local_socket.launcher import LauncherAnswer, Notice, RestartNotice
from outrider.protocol.local_socket.rank import RankAnswer, RankHello, Rejection, RerunOrder

HELLO = RankHello(job="j", slot=0, rank=0)


@pytest.mark.parametrize(
    ("message", "line"),
    [
        (
            dataclasses.replace(HELLO, gpu=0),
            '{"hello": "rank", "job": "j", "slot": 0, "rank": 0, "attempt": 1, "world": 0,'
            ' "pid": 0, "fence": 0, "copy_bytes": 0, "gpu": 0}',
        ),
        (rank.StackHello(), '{"hello": "stack"}'),
        (rank.StackHello(job="j", rank=0), '{"hello": "stack", "job": "j", "rank": 0}'),
        (rank.RankEvent(kind="phase"), '{"event": {"kind": "phase", "value": null, "data": {}}}'),
        (Rejection(error="no"), '{"ok": false, "error": "no"}'),
        (
            RankAnswer(progress="/p", copy="/c", serves=False),
            '{"ok": true, "progress": "/p", "copy": "/c", "previous": "", "rack": "",'
            ' "copies_at": "", "partners": 1, "serves": false}',
        ),
    ],
)
def test_a_ranks_messages_leave_out_only_their_empty_defaults(message, line):
    assert json.loads(rank.encode(message)) == json.loads(line)


def test_the_agent_keeps_every_field_of_a_ranks_hello():
    sent = {entry.name for entry in dataclasses.fields(RankHello)} - {"hello"}
    assert sent <= set(ConnectedRank.__struct_fields__)


@pytest.mark.parametrize(
    ("name", "largest", "too_large"),
    [
        ("slot", (1 << 31) - 1, 1 << 31),
        ("rank", 0, -1),
        ("gpu", (1 << 31) - 1, 1 << 31),
        ("copy_bytes", (1 << 62) - 1, 1 << 62),
        ("job", "j" * 100, "j" * 101),
        ("job", "j", ""),
        ("launch", "7" * 64, "7" * 65),
        ("gpu_uuid", "u" * 80, "u" * 81),
        ("copies_key", "0f" * 16, "0f" * 17),
        ("copies_key", "0f", "../0f"),
    ],
)
def test_a_hello_out_of_bounds_is_refused_by_the_name_of_its_field(name, largest, too_large):
    rank.check_bounds(dataclasses.replace(HELLO, **{name: largest}))
    with pytest.raises(ValueError, match=f"`{name}` must"):
        rank.check_bounds(dataclasses.replace(HELLO, **{name: too_large}))


def test_a_rank_reads_the_answers_of_earlier_and_later_agents():
    first = b'{"ok": true, "progress": "/p", "copy": "/c"}'
    assert RankAnswer.decode(first) == RankAnswer(progress="/p", copy="/c", serves=True)
    rerun = b'{"ok": true, "new": 1, "replay": {"first": 3, "last": 4, "earliest": 1, "fence": 9}}'
    assert RankAnswer.decode(rerun).replay == RerunOrder(9, 3, 4, 1, skips=False)
    assert RankAnswer.decode(b'{"ok": false, "error": "no"}') == Rejection(error="no")
    answer = RankAnswer(node="n1", partners=2, serves=False, replay=RerunOrder(9, 3, 4, 1, True))
    assert RankAnswer.decode(rank.encode(answer)) == answer


def test_a_launcher_reads_the_lines_of_earlier_and_later_agents():
    answer = msgspec.json.decode(b'{"ok": true, "node": "n1", "new": 1}', type=LauncherAnswer)
    assert (answer.node, answer.parts, answer.phases, answer.timeouts) == ("n1", False, False, None)
    order = b'{"restart": {"attempt": 1, "fence": 2, "without": ["n1"], "reason": null}}'
    restart = RestartNotice(attempt=1, fence=2, without=("n1",))
    assert msgspec.json.decode(order, type=Notice) == Notice(restart=restart)
    assert msgspec.json.decode(b'{"new": {}}', type=Notice) == Notice()


def test_a_notice_has_one_key_even_if_its_value_is_false():
    assert launcher.encode(Notice(broken=False)) == b'{"broken":false}\n'
