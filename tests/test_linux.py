"""The calls that not every build of Python has, on the real kernel."""

import os
import select
import signal
import subprocess

import pytest

from outrider.base.system import linux


def test_a_sealed_memory_file_keeps_its_size():
    with open(linux.memory_file("page", sealable=True), "r+b") as file:
        assert not os.get_inheritable(file.fileno())
        file.truncate(10)
        assert not linux.has_fixed_size(file.fileno())
        linux.fix_size(file.fileno())
        assert linux.has_fixed_size(file.fileno())
        for size in (5, 20):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_a_pidfd_takes_a_signal_and_shows_the_end():
    with subprocess.Popen(["sleep", "60"]) as child, open(linux.pidfd_open(child.pid), "rb") as fd:
        assert not select.select([fd], [], [], 0)[0]
        linux.pidfd_send_signal(fd.fileno(), signal.SIGKILL)
        assert select.select([fd], [], [], 60)[0]
    assert child.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(child.pid)
