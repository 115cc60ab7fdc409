"""Traces of ordinary faults that every release reads. Add new ones; change none."""

NODES = ("n1", "n2", "n3", "n4", "n5")
SLOTS = [[node, 0] for node in NODES[:3]]


def header(*, job=True, steps=True):
    return {
        "kind": "fleet",
        "nodes": [{"node": node, "gpus": 1} for node in NODES],
        "jobs": [{"job": "llm", "slots": SLOTS}] * job,
        "witnesses": ["w1"],
        "spares": ["n5"],
        "until": 125,
        "auto": {"heartbeat_s": 1, "step_s": {"llm": 2} if job and steps else {}},
    }


def signal(t, kind, value=None, node="n1", **more):
    return {"t": t, "kind": kind, "value": value, "node": node, **more}


def of_rank(t, kind, value, job="llm", **data):
    return signal(t, kind, value, job=job, rank=0, data=data)


def xid(code, node):
    return signal(30, "xid", code, node, source="kmsg", data={"pci": "0000:3b:00"})


def steps(*losses):
    return [
        {"t": 2 * step, "kind": "step", "job": "llm", "value": step, "data": {"loss": loss}}
        for step, loss in enumerate(losses, 1)
    ]


STALL = signal(30, "pause", data={"heartbeats": False})
ON_SPARE = of_rank(45, "job", 2, slots=[["n5", 0], *SLOTS[1:]], attempt=2)
TRACES = {
    "short_pause": [header(), signal(30, "pause", 8)],
    "idle_gpu_lost": [header(), xid(79, "n4")],
    "row_remap_failed": [header(), xid(64, "n4")],
    "gpu_lost_and_recovered": [header(), xid(79, "n1"), STALL, ON_SPARE],
    "gpu_lost_and_job_down": [header(), xid(79, "n1"), STALL],
    "node_lost": [header(), signal(30, "pause", data={"kernel": False})],
    "heartbeats_lost": [header(), signal(30, "pause", data={"steps": False, "kernel": True})],
    "rank_killed": [header(), of_rank(30, "process_exit", -9), STALL],
    "plain_job_fails": [
        header(job=False),
        of_rank(5, "job", 1, "plain", slots=SLOTS) | {"source": "processes"},
        of_rank(30, "process_exit", 1, "plain"),
    ],
    "container_out_of_memory": [
        header(),
        signal(30, "kernel", data={"event": "oom", "where": "cgroup", "name": "cron", "pid": 7}),
    ],
    "hang": [header(), STALL],
    "hang_in_first_steps": [header(steps=False), *steps(3.0, 2.9, 2.8)],
    "nan_loss": [header(steps=False), *steps(*[3.0] * 20, *["NaN"] * 42)],
}
