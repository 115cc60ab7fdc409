"""The README's commands for a cluster work in the order in which they are written."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.launchers import plain_environment
from support.time_limits import LONG_LEASES, patient_site

pytestmark = [pytest.mark.real, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

README = Path(__file__).parents[2] / "README.md"
#: One machine in namespaces of its own plays all hosts; `ssh` changes to a host's home folder.
HOSTS = """
ip link set lo up
ip address add 198.51.100.0/24 dev lo
for folder in /run /dev/shm /var/lib; do mount -t tmpfs none $folder; done
(echo 127.0.0.1 localhost; echo 198.51.100.100 head) > hosts
for number in $(seq -w 16); do echo "198.51.100.${number#0} gpu$number"; done >> hosts
mount --bind hosts /etc/hosts
hostname head
mkdir head gpu01
cd head
ssh() {
    if [ "$1" = -f ]; then shift; ssh "$@" & return; fi
    (cd "../$1"; shift; sh -c "$*")
}
"""


@pytest.mark.slow
def test_each_command_succeeds(tmp_path: Path) -> None:
    if subprocess.run(["unshare", "--net", "--mount", "true"], check=False).returncode:
        pytest.skip("no right to make a namespace")
    (commands,) = re.findall(r"(?m)^    outrider config init.*\n(?:    .*\n)+", README.read_text())
    # This machine has no GPUs.
    script = HOSTS + commands.replace("--gpus 8", "--gpus 0")
    namespaces = ["--net", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child"]
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    done = subprocess.run(
        ["unshare", *namespaces, "bash", "-e", "-o", "pipefail", "-c", script],
        cwd=tmp_path,
        env=plain_environment() | patient_site(tmp_path / "faults", LONG_LEASES) | {"PATH": path},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"ok +node +gpu01 at 198\.51\.100\.1\n", done.stdout)
