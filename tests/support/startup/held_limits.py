"""Let a site's limits on silence expire only for what has really failed.

They keep their lengths, so a real fault is detected as in production. A healthy process that gets
no processor is waited for. The processes of the site share the folder `FAULTS_FOLDER`:

- `node-NAME` is locked by that node's agent. The kernel unlocks it when the agent ends.
- `hang-ATTEMPT` exists while a test lets that attempt of its job hang.
- `mount` exists while a test lets the site's file system hang.
"""

import fcntl
import os
import select
import struct
from collections import Counter, defaultdict
from pathlib import Path

#: `struct flock` of Linux.
_LOCK = struct.Struct("hhqqi4x")
#: Answers of each node before a hang is judged, as in the 12 s that the product leaves for them.
STACK_ANSWERS = 2


def _fault(name):
    return Path(os.environ["FAULTS_FOLDER"], name)


def is_down(node):
    """Return whether a node had an agent, and has none now."""
    try:
        with _fault(f"node-{node}").open("rb") as file:
            found = fcntl.fcntl(file, fcntl.F_GETLK, _LOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
    except FileNotFoundError:
        return False
    return _LOCK.unpack(found)[0] == fcntl.F_UNLCK


def _around(owner, name):
    """Replace a method with a function that gets the original as its first argument."""
    plain = getattr(owner, name)
    return lambda new: setattr(owner, name, lambda *args, **keys: new(plain, *args, **keys))


def lock_node(module):
    @_around(module.HeartbeatSender, "__init__")
    def start(plain, sender, *args, **keys):
        plain(sender, *args, **keys)
        path = _fault(f"node-{sender._name[0]}")
        fcntl.lockf(os.open(path, os.O_RDONLY | os.O_CREAT, 0o644), fcntl.LOCK_SH)


def hold_heartbeats(module):
    @_around(module.HeartbeatRule, "advance")
    def advance(plain, rule, now):
        arrivals = rule.arrivals
        for row in arrivals.quiet(now - arrivals.floor / 2):
            if not arrivals.late[row] and not is_down(rule.cluster.nodes[row]):
                arrivals.last[row] = now
        plain(rule, now)


def hold_hangs(module):
    answers = defaultdict(Counter)

    @_around(module.HangRule, "_stacks")
    def count(plain, rule, signal, *args):
        if state := rule.cluster.jobs.get(signal.job):
            answers[state.key, state.last_progress_t][signal.node] += 1
        plain(rule, signal, *args)

    @_around(module.HangRule, "_suspect")
    def suspect(plain, rule, state, *args):
        counts = answers[state.key, state.last_progress_t]
        has_stacks = all(counts[node] >= STACK_ANSWERS for node in state.node_ranks)
        hangs = has_stacks and _fault(f"hang-{state.attempt}").exists()
        if hangs or any(map(is_down, state.node_ranks)):
            plain(rule, state, *args)


def hold_mounts(module):
    @_around(module.Storage, "_wait")
    def wait(plain, storage, probe):
        while probe.mount.path not in storage._hung and not _fault("mount").exists():
            if select.select([probe.pipe], [], [], module.WAIT_SECONDS)[0]:
                break
        return plain(storage, probe)


def hold_launchers(module):
    @_around(module.JoinedLauncher, "is_silent")
    def is_silent(plain, launcher, now):
        is_closed = launcher.lost_t is not None
        return plain(launcher, now) and (is_closed or is_down(launcher.join.node))


def hold_coordinator(module):
    @_around(module.Upstream, "_next_line")
    async def next_line(plain, link, channel):
        while True:
            try:
                return await plain(link, channel)
            except TimeoutError:
                is_late = link._state.clock.now() >= link.heard_t + module.SILENT_SECONDS
                if not is_late or is_down(link._state.layout.coordinator):
                    raise
                link.heard_t = link._state.clock.now()


#: Module -> what changes it when it is loaded.
CHANGES = {
    "collectors.agent.uplink.heartbeats": lock_node,
    "collectors.storage": hold_mounts,
    "detectors.core.rules.hosts.heartbeats": hold_heartbeats,
    "detectors.core.rules.jobs.hang": hold_hangs,
    "outrider.launcher.membership": hold_launchers,
    "outrider.launcher.transport": hold_coordinator,
}
