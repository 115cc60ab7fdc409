"""The journal as a source of kernel messages: a real systemd-journald in its own namespace.

journald reads /dev/kmsg itself. A process can write there only user records (facility 1), and
journald takes the text before the first colon as the writer's name. Records of the driver (facility
0) keep their text. The collector reads both.
"""

import os
import select
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.launchers import SECONDS

from collectors.kmsg import Kmsg
from collectors.runtime.types import CallTracker, CollectorContext, CollectorError, Readings
from outrider.config.collectors import CollectorsSection
from outrider.signals import Signal

JOURNALD = Path("/lib/systemd/systemd-journald")
START = """
mount --make-rprivate / && mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/journal /run/log/journal/$(cat /etc/machine-id)
exec {journald}
"""

#: PCI domain of this run's GPUs: the kernel log is shared and keeps messages of earlier runs.
DOMAIN = f"{(os.getpid() ^ time.monotonic_ns() >> 20) & 0xFFFF:04x}"

pytestmark = [pytest.mark.real, pytest.mark.slow]


class Journal:
    """A journald with private files, and a journalctl that reads them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.process = subprocess.Popen(
            ["unshare", "-m", "sh", "-c", START.format(journald=JOURNALD)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.program = folder / "journalctl"
        self.program.write_text(
            f'#!/bin/sh\nexec nsenter -t {self.process.pid} -m journalctl "$@"\n'
        )
        self.program.chmod(0o755)

    def ready(self) -> bool:
        until = time.monotonic() + SECONDS
        while self.process.poll() is None and time.monotonic() < until:
            found = subprocess.run(
                [self.program, "-k", "-b", "-n", "1"], capture_output=True, check=False, text=True
            )
            if found.returncode == 0 and "No entries" not in found.stdout:
                return True
            time.sleep(0.1)
        return False

    def collector(self, *, user_records: bool = True) -> Kmsg:
        section = CollectorsSection(
            kmsg_path=str(self.folder / "none"),
            journalctl=str(self.program),
            kmsg_user_records=user_records,
        )
        made = Kmsg(
            CollectorContext(node="n1", boot="b", state_dir=str(self.folder), section=section),
            CallTracker(),
        )
        assert made.supported() is None
        return made

    def close(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait(SECONDS)


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Journal]:
    if (
        not JOURNALD.exists()
        or shutil.which("journalctl") is None
        or os.geteuid() != 0
        or not os.access("/dev/kmsg", os.W_OK)
    ):
        pytest.skip("needs systemd-journald, journalctl, and root")
    if subprocess.run(["unshare", "-m", "true"], check=False).returncode:
        pytest.skip("no right to make a namespace")
    monkeypatch.setattr("collectors.kmsg.JOURNAL_START_SECONDS", SECONDS)
    made = Journal(tmp_path)
    try:
        if not made.ready():
            pytest.skip("journald does not run here")
        yield made
    finally:
        made.close()


def pci(bus: int) -> str:
    return f"{DOMAIN}:{bus:02x}:00"


def write(bus: int) -> None:
    with open("/dev/kmsg", "w") as log:
        log.write(
            f"<3>NVRM: Xid (PCI:{DOMAIN}:{bus:02x}:00): 79, pid=1, name=outrider-test, GPU has "
            f"fallen off the bus.\n"
        )


def wait_for(collector: Kmsg, bus: int) -> list[Signal]:
    """Return all XIDs up to and including that of `bus`."""
    found: list[Signal] = []
    until = time.monotonic() + SECONDS
    while not any(signal.pci == pci(bus) for signal in found):
        assert time.monotonic() < until, f"not received: {found}"
        select.select([collector.fileno()], [], [], 0.2)
        outcome = collector.read(time.monotonic())
        assert isinstance(outcome, Readings)
        found += [signal for signal in outcome.signals if signal.kind == "xid"]
        collector.on_delivered()
    return found


def test_follows_journal_and_continues_after_a_restart(
    journal: Journal,
) -> None:
    """At once while it is followed; after a restart what came meanwhile, and nothing twice."""
    first = journal.collector()
    write(0xE1)
    (xid,) = [signal for signal in wait_for(first, 0xE1) if signal.pci == pci(0xE1)]
    assert xid.value == 79
    first.read(time.monotonic() + 1e6)  # what the rate limiter still held
    first.on_delivered()
    first.close()
    write(0xE2)
    second = journal.collector()
    found = wait_for(second, 0xE2)
    assert pci(0xE1) not in {signal.pci for signal in found}
    second.close()


def test_ended_journalctl_is_an_error(journal: Journal) -> None:
    collector = journal.collector()
    wait_before = time.monotonic()
    program = journal.folder / "journalctl"
    program.write_text("#!/bin/sh\nexit 1\n")
    collector.close()
    broken = journal.collector()
    select.select([broken.fileno()], [], [], SECONDS)
    with pytest.raises(CollectorError, match="journalctl has ended"):
        broken.read(wait_before)
    broken.close()


def test_ignores_records_written_by_processes(journal: Journal) -> None:
    """The journal has both under the kernel's transport; only the facility differs."""
    strict = journal.collector(user_records=False)
    write(0xE3)
    strict._parse = parse = Mock(wraps=strict._parse)
    while not any(pci(0xE3) in call.args[0] for call in parse.call_args_list):
        assert select.select([strict.fileno()], [], [], SECONDS)[0]
        outcome = strict.read(time.monotonic())
        assert isinstance(outcome, Readings)
        assert not any(signal.pci == pci(0xE3) for signal in outcome.signals)
    strict.close()
