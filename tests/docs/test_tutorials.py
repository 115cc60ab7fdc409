"""Every command block of every tutorial is run as it stands, and prints what the page shows.

A tutorial runs in one shell, in namespaces of its own: it has the default ports and folders to
itself, and all its processes end with it. Two comments in the pages have a meaning here:
`# exit status 1` and `# until Ctrl-C`. In the output that a page shows, `…` is any text.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.time_limits import AWAITS_SNAPSHOTS, LONG_LEASES, patient_site

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]
DOCS = Path(__file__).parents[2] / "docs"
ISOLATED = ("unshare", "--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child")
NEXT_BLOCK = "=== next block"
PREPARATION = """
ip link set lo up
ip address add 192.0.2.1/32 dev lo
hostname tutorial
printf '127.0.0.1 localhost\\n192.0.2.1 tutorial\\n' > hosts
mount --bind hosts /etc/hosts
mount -t tmpfs tmpfs /dev/shm
mkdir -p /run/outrider
mount -t tmpfs tmpfs /run/outrider
slurmctld() {
    printf '%s\\n' MessageTimeout=100 BatchStartTimeout=100 >> "$SLURM_CONF"
    command slurmctld "$@"
}
interrupt() {
    "$@" > foreground.log 2>&1 &
    until grep -qs console: foreground.log; do kill -0 $!; sleep 0.2; done
    kill -INT $!; wait $!; cat foreground.log
}
"""


def as_script(block: str) -> str:
    block = re.sub(r"(?m)^(.*)# until Ctrl-C$", r"interrupt \1", block)
    return re.sub(r"(?m)^(.*)# exit status 1.*", r"\1 && exit 9 || test $? = 1", block)


@pytest.mark.parametrize("page", sorted(DOCS.glob("tutorials/*.md")), ids=lambda page: page.stem)
def test_tutorial(page: Path, tmp_path: Path) -> None:
    if subprocess.run([*ISOLATED, "ip", "link"], capture_output=True).returncode:
        pytest.skip("needs root, and ip")
    if page.stem == "slurm" and shutil.which("slurmctld") is None:
        pytest.skip("Slurm is not installed")
    if page.stem == "your-past" and shutil.which("promtool") is None:
        pytest.skip("Prometheus is not installed")
    text = page.read_text()
    blocks = re.findall(r"```sh\n(.*?)```\n(?:\n```text\n(.*?)```)?", text, re.S)
    assert text.count("```") == sum(4 if shown else 2 for _, shown in blocks), "a block is not run"
    (tmp_path / "docs").symlink_to(DOCS)
    script = PREPARATION + f"echo {NEXT_BLOCK}\n".join(as_script(block) for block, _ in blocks)
    # The other pages run no job and no `doctor`, and one starts its site twice.
    own = AWAITS_SNAPSHOTS | LONG_LEASES if page.stem == "slurm" else {}
    limits = patient_site(tmp_path / "faults", own)
    done = subprocess.run(
        ["timeout", "--signal=KILL", "400", *ISOLATED, "bash", "-ec", script],
        cwd=tmp_path,
        env=os.environ | limits | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    print(done.stdout)
    for log in tmp_path.glob("out/*/*.log"):
        print(log.name, log.read_text()[-1500:])
    assert done.returncode == 0
    for (_, shown), printed in zip(blocks, done.stdout.split(NEXT_BLOCK), strict=True):
        for line in shown.splitlines():
            assert re.search(".*".join(map(re.escape, line.split("…"))), printed), line
    assert not re.search(r"attempt [23] begins at step 0", done.stdout), "the work was lost"
