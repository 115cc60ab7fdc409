"""The installation guide's commands, as written, lead from a wheel to a delivered page.

Each host has its own network, host name, `/etc`, `/opt`, `/run`, `/var/lib` and kernel log.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.launchers import plain_environment
from support.time_limits import LONG_LEASES, STARTUP, patient_site

pytestmark = [
    pytest.mark.real,
    pytest.mark.site,
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

ROOT = Path(__file__).parents[2]
GUIDE = ROOT / "docs/how-to/install.md"
ISOLATED = ("unshare", "--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child")
NEXT_BLOCK = "=== next block"
PATH = "/opt/stand-ins:/opt/python/bin:/usr/sbin:/usr/bin:/sbin:/bin"
STAND_INS = {
    "ssh": f"""
        host=$(cat "$WORK/$1/pid"); shift
        # A node imports few of the modules that pip would compile.
        exec nsenter -t "$host" -n -m -u env -i PATH={PATH} WORK="$WORK" PIP_COMPILE=0 \\
            sh -c ". /opt/limits/variables; $*"
    """,
    "systemctl": r"""
        [ "$1" != stop ] || exec pkill --pidfile "/run/$2.pid"
        [ "$1" = start ] || { [ "$1 $2" = "enable --now" ] && shift; }
        shift
        for name; do
            unit=/etc/systemd/system/$(echo "$name" | sed 's/@.*/@/').service
            command=$(sed -n "s/%i/${name#*@}/; s/%H/$(hostname)/; s/^ExecStart=//p" "$unit")
            user=$(sed -n 's/^User=//p' "$unit")
            # Named here: in the redirection, `hostname` would be the first child that pgrep finds.
            log=$WORK/$name-$(hostname).log
            (cd /; exec env -i /bin/sh -c '. /opt/limits/variables; exec "$@"' sh \
                /usr/sbin/runuser -u "${user:-root}" -- $command) \
                < /dev/null > "$log" 2>&1 &
            until pgrep --parent $! > "/run/$name.pid"; do kill -0 $!; sleep 0.1; done
        done
    """,
    "become-host": """
        own=$WORK/$1
        hostname "$1"
        ip link set lo up
        # On a disk, an installation takes long to write and to remove.
        mkdir -p "$own/opt" && mount -t tmpfs -o mode=755 none "$own/opt"
        mkdir "$own/opt/python" && cp -r "$WORK/stand-ins" "$own/opt/"
        mount --bind "$PYTHON_HOME" "$own/opt/python"
        mkdir "$own/opt/limits" && mount --bind "$WORK/limits" "$own/opt/limits"
        mount --rbind "$own/opt" /opt
        for folder in /run /dev/shm /var/cache /var/lib /var/log; do
            mount -t tmpfs none $folder
        done
        chmod 755 /run /var/lib
        touch /run/kmsg && mount --bind /run/kmsg /dev/kmsg
        mkdir /run/etc /run/etc-work
        mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc-work /etc
        rm -rf /etc/hosts /etc/outrider
        mkdir -p /etc/systemd/system /etc/tmpfiles.d
        # An interpreter that pyenv has built looks for libpython where it was built. The services'
        # user may not enter /root, and would get the system's libpython, which is another build.
        mkdir /opt/libpython
        find /opt/python/lib/ -maxdepth 1 -name 'libpython3.*.so.*' -exec cp {} /opt/libpython ';'
        echo /opt/libpython > /etc/ld.so.conf.d/00-python.conf
        /sbin/ldconfig -X
        printf '%s\\n' '127.0.0.1 localhost' '198.51.100.100 head alerts' \\
            '198.51.100.1 gpu01' '198.51.100.2 gpu02' > /etc/hosts
    """,
}
HOSTS = f"""
ip link add switch type bridge
ip address add 198.51.100.100/24 dev switch
ip link set switch up
for number in 1 2; do
    mkdir "$WORK/gpu0$number"
    unshare -n -m -u sh -ec "$WORK/stand-ins/become-host gpu0$number
        echo \\$\\$ > $WORK/gpu0$number/pid; exec sleep infinity" &
    until [ -s "$WORK/gpu0$number/pid" ]; do kill -0 $!; sleep 0.1; done
    ip link add "port$number" type veth peer name eth0 netns $!
    ip link set "port$number" master switch up
    nsenter -t $! -n sh -ec "ip address add 198.51.100.$number/24 dev eth0; ip link set eth0 up"
done
prometheus-alertmanager --config.file="$WORK/alertmanager.yml" --storage.path="$WORK/alerts" \\
    --cluster.listen-address= > "$WORK/alertmanager.log" 2>&1 &
"$WORK/stand-ins/become-host" head
export PATH={PATH}
. /opt/limits/variables
python3 "$WORK/pager.py" "$WORK/page.json" &
until (: < /dev/tcp/alerts/9093) 2> /dev/null; do sleep 0.1; done
"""
ALERTMANAGER = """
route: {receiver: pager, group_wait: 0s, group_by: [alertname]}
receivers: [{name: pager, webhook_configs: [{url: "http://127.0.0.1:8000/"}]}]
"""
PAGER = """
import http.server, sys

class Pager(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open(sys.argv[1], "ab") as pages:
            pages.write(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()

http.server.HTTPServer(("127.0.0.1", 8000), Pager).serve_forever()
"""


def build_wheels(commands: str, clone: Path) -> None:
    """Run the step that needs a package index, outside the namespaces, in a copy of the sources."""
    others = shutil.ignore_patterns(".*", "__pycache__", "tests", "docs", "out", "build", "dist")
    shutil.copytree(ROOT, clone, ignore=others, symlinks=True)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = plain_environment() | {"PATH": path}
    subprocess.run(["bash", "-ec", commands], cwd=clone, env=environment, check=True)


def write_limits(folder: Path) -> None:
    """Write what each host has as `/opt/limits`, where the services' user can read it."""
    shutil.copytree(STARTUP, folder)
    # Only the agent that the guide stops reaches this limit.
    limits = patient_site(folder / "faults", LONG_LEASES | {"[detection]:hard_limit_seconds": 6})
    limits |= {"PYTHONPATH": "/opt/limits", "FAULTS_FOLDER": "/opt/limits/faults"}
    (folder / "variables").write_text(shlex.join(["export", *map("=".join, limits.items())]))
    subprocess.run(["chmod", "-R", "a+rX", folder], check=True)


@pytest.mark.timeout(1200)
def test_the_guide_leads_from_a_wheel_to_a_delivered_page(tmp_path: Path) -> None:
    overlay = (
        "mount -t tmpfs none /run; mkdir /run/upper /run/work; ip link add switch type bridge;"
        " mount -t overlay none -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc"
    )
    if subprocess.run([*ISOLATED, "sh", "-ec", overlay], capture_output=True).returncode:
        pytest.skip("no right to make a namespace")
    if shutil.which("prometheus-alertmanager") is None:
        pytest.skip("Alertmanager is not installed")
    text = GUIDE.read_text()
    blocks = re.findall(r"```sh\n(.*?)```\n(?:\n```text\n(.*?)```)?", text, re.S)
    assert text.count("```") == sum(4 if shown else 2 for _, shown in blocks), "a block is not run"
    (variables, _), (build, _), *steps = blocks
    build_wheels(build, tmp_path / "clone")
    write_limits(tmp_path / "limits")
    (tmp_path / "stand-ins").mkdir()
    for name, body in STAND_INS.items():
        (tmp_path / "stand-ins" / name).write_text(f"#!/bin/bash -e\n{body}")
        (tmp_path / "stand-ins" / name).chmod(0o755)
    (tmp_path / "alertmanager.yml").write_text(ALERTMANAGER)
    (tmp_path / "pager.py").write_text(PAGER)
    script = (
        f"{HOSTS}{variables}GPUS_PER_NODE=0\n"
        + f"echo {NEXT_BLOCK}\n".join(commands for commands, _ in steps)
        + 'until grep -qs AgentLost "$WORK/page.json"; do sleep 0.1; done\n'
    )
    done = subprocess.run(
        ["timeout", "--signal=KILL", "800", *ISOLATED, "bash", "-ec", script],
        cwd=tmp_path / "clone",
        env={"PATH": os.environ["PATH"], "WORK": str(tmp_path), "PYTHON_HOME": sys.base_prefix},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        umask=0o022,
    )
    print(done.stdout)
    for log in tmp_path.glob("*.log"):
        print(log.name, log.read_text()[-1500:])
    assert done.returncode == 0
    for (_, shown), printed in zip(steps, done.stdout.split(NEXT_BLOCK), strict=True):
        for line in shown.splitlines():
            assert re.search(".*".join(map(re.escape, line.split("…"))), printed), line
    pages = map(json.loads, (tmp_path / "page.json").read_text().splitlines())
    firing = {page["commonLabels"]["alertname"] for page in pages if page["status"] == "firing"}
    assert firing >= {"OutriderTest", "OutriderAgentLost"}
