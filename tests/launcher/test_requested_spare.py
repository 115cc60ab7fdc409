"""A launcher that `--request-spare` has started runs in an allocation of its own."""

import asyncio
from dataclasses import replace

from support.launchers import SECONDS

from outrider.launcher import election, transport
from outrider.launcher.coordinator_link import CoordinatorLink
from outrider.launcher.job_plan import NO_NODE, JobPlan
from outrider.launcher.job_secrets import NONE
from outrider.launcher.launch_plan import LaunchOptions, spare_script
from outrider.launcher.messages import Finish, Join, LauncherMember, Layout, Ping, encode

OPTIONS = LaunchOptions(
    plan=JobPlan(job="llm", nodes_min=2, nodes_max=2),
    node="spare",
    address="127.0.0.1",
    endpoint=None,
    ranks=1,
    node_rank=None,
    kind="script",
    arguments=["train.py"],
    secret_file=NONE,
)


async def test_it_ends_after_its_job_although_its_node_is_quarantined(monkeypatch):
    monkeypatch.setattr(election, "ABANDONED_SECONDS", 0.0)
    for limit in ("ANSWER_SECONDS", "CONNECT_SECONDS", "SILENT_SECONDS"):
        monkeypatch.setattr(transport, limit, SECONDS)

    async def coordinate(reader, writer):
        if b"ping" in await reader.readline():
            writer.write(b"\n")
        else:
            server.close()
            members = (LauncherMember("n0", *address),)
            slots = ("n0", "spare")
            writer.write(
                encode(Layout(coordinator="n0", members=members, slots=slots, without=("spare",)))
            )
        writer.close()

    server = await asyncio.start_server(coordinate, "127.0.0.1", 0)
    address = server.sockets[0].getsockname()
    messages, tasks = asyncio.Queue(), []

    def spawn(work):
        tasks.append(asyncio.ensure_future(work))
        return tasks[-1]

    def introduce():
        link.send(Join(job="llm", node="spare", address="", port=0, ranks=1, master_port=0))

    options = replace(OPTIONS, join=(address,))
    link = CoordinatorLink(options, print, spawn, messages.put_nowait, introduce, Ping, None)
    try:
        assert await link.open("spare")
        assert isinstance(await messages.get(), Layout)
        assert await messages.get() == Finish(code=NO_NODE)
    finally:
        for task in tasks:
            task.cancel()
        await link.close()


def test_it_reports_the_name_and_partition_of_its_job_and_not_its_own(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NAME", "my llm")
    monkeypatch.setenv("SLURM_JOB_PARTITION", "train")
    monkeypatch.delenv("SLURM_JOB_ACCOUNT", raising=False)
    assert "'SLURM_JOB_NAME=my llm' SLURM_JOB_PARTITION=train\n" in spare_script(OPTIONS, "1", [])
