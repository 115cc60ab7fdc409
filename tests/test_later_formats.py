"""What a later release has stored is refused with its reason, and never skipped or written over."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from detectors.witness.local_state.state_folder import mark_format
from outrider.config.loader import ConfigError
from outrider.config.security import read_credentials
from outrider.config.site import SiteSection, read_config
from outrider.model.formats import LaterFormatError, marked_format
from outrider.protocol.credentials import issue_credential
from outrider.snapshots.digest import seal
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.fence import raise_fence, read_fence
from outrider.snapshots.restore import usable_sets

LATER = r"has format 9, and Outrider \S+ reads formats up to \d: use the release that wrote it"


def test_a_later_fence_is_neither_trusted_nor_replaced(tmp_path):
    raise_fence(tmp_path, "job", 3)
    later = seal(json.dumps({"format": 9, "epoch": 4}).encode() + b"\n")
    (tmp_path / "job" / "FENCE").write_bytes(later)
    with pytest.raises(RestoreError, match=LATER):
        usable_sets(tmp_path, "job")
    with pytest.raises(RestoreError, match=LATER):
        raise_fence(tmp_path, "job", 5)
    assert (tmp_path / "job" / "FENCE").read_bytes() == later


def test_a_fence_without_a_format_is_read(tmp_path):
    (tmp_path / "job").mkdir()
    for name in ("FENCE", "FENCE.copy"):
        (tmp_path / "job" / name).write_bytes(seal(b'{"fence": 7, "job": "job", "sets": []}\n'))
    assert (read_fence(tmp_path, "job").fence, read_fence(tmp_path, "job").damage) == (7, "")


def test_a_later_snapshot_is_not_passed_over_but_a_damaged_one_is(tmp_path):
    manifest = tmp_path / "job" / "step-00000005" / "MANIFEST.json"
    manifest.parent.mkdir(parents=True)
    manifest.write_bytes(seal(b'{"format": 9, "step": 5}\n'))
    with pytest.raises(RestoreError, match=LATER):
        usable_sets(tmp_path, "job")
    manifest.write_bytes(seal(b'{"format": 1, "step": 5}\n').replace(b": 1,", b": 9,"))
    assert [snapshot.step for snapshot in usable_sets(tmp_path, "job").damaged] == [5]


def test_a_later_site_file_is_refused(tmp_path):
    path = tmp_path / "site.toml"
    path.write_text("[site]\nformat = 1\n")
    assert read_config(path).get(SiteSection).format == 1
    path.write_text("[site]\nformat = 9\n")
    with pytest.raises(ConfigError, match=LATER):
        read_config(path)


def test_a_later_credential_is_refused(tmp_path):
    path = tmp_path / "credential"
    path.touch(0o600)
    path.write_text(issue_credential(b"k" * 32, "format=9", 5).to_line() + "\n")
    assert [credential.node for credential in read_credentials(path)] == ["format=9"]
    path.write_text("format=9 n1 5 00\n")
    with pytest.raises(LaterFormatError, match=LATER):
        read_credentials(path)


def test_a_witness_refuses_the_files_of_a_later_one(tmp_path):
    mark_format(tmp_path / "w1")
    assert (tmp_path / "w1" / "FORMAT").read_text() == "6\n"
    (tmp_path / "w1" / "FORMAT").write_text("1\n")
    mark_format(tmp_path / "w1")
    assert (tmp_path / "w1" / "FORMAT").read_text() == "6\n"
    (tmp_path / "w1" / "FORMAT").write_text("9\n")
    with pytest.raises(LaterFormatError, match=LATER):
        mark_format(tmp_path / "w1")
    assert (tmp_path / "w1" / "FORMAT").read_text() == "9\n"


@given(st.integers(1, 10**6), st.text().filter(lambda rest: not rest[:1].isdigit()))
def test_a_mark_gives_its_number(number, rest):
    assert marked_format(f"format={number}{rest}") == number
