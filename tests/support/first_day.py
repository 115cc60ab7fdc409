"""Run what `config init` writes for one kind of site, and print the alerts of a user's failed job.

This is a program for root, in namespaces of its own (tests/settings/test_first_day_real.py). The
node has only the files that the guide or the chart gives it.
"""

import base64
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
ALERTMANAGER = "https://localhost:9093"
HEAD, NODE = "198.51.100.100", "198.51.100.1"
NAMESPACES = f"""
ip link set lo up
ip address add {HEAD} dev lo; ip address add {NODE} dev lo
for folder in /run /dev/shm /var/lib; do mount -t tmpfs -o mode=755 none $folder; done
printf '%s\\n' '127.0.0.1 localhost' '{HEAD} head outrider-witness-0.outrider.svc' \\
    '{NODE} gpu01' > hosts
mount --bind hosts /etc/hosts
hostname head
mkdir -p head node/secrets /run/secrets/kubernetes.io/serviceaccount
install -d -o 65534 /run/job
"""
#: The capability lets the user read the interpreter and the sources, wherever they are.
AS_USER = (
    "setpriv --reuid 65534 --regid 65534 --clear-groups"
    " --inh-caps +dac_read_search --ambient-caps +dac_read_search"
)
JOB = """
import os, time
time.sleep(3)
raise OSError(f"no data: https://{os.environ['SHAPE']}@host/a, {os.environ['STORE_PASSWORD']}")
"""


def shell(command: str, *, check: bool = True) -> str:
    """Return the output of a command."""
    print("$", command, file=sys.stderr, flush=True)
    done = subprocess.run(["bash", "-ec", command], stdout=subprocess.PIPE, text=True, check=check)
    return done.stdout


def until[Found](condition: Callable[[], Found]) -> Found:
    """Wait for a condition; the test limits the time."""
    while not (found := condition()):
        time.sleep(1)
    return found


def set_up_hosts(kind: str) -> None:
    """Write the files of both machines as docs/how-to/install.md does."""
    guide = (ROOT / "docs/how-to/install.md").read_text()
    (copied,) = re.findall(r"outrider/(secrets/\S+) \|", guide)
    shell(f"""cd head; outrider config init --for {kind} --nodes gpu01 --gpus 0 \\
        --alertmanager {ALERTMANAGER}; cp outrider.toml ../node; cp {copied} ../node/secrets""")


def set_up_chart() -> None:
    """Write the files of both pods. The fleet stands in for Kubernetes, which does not answer."""
    shell(f"outrider config init --for kubernetes --alertmanager {ALERTMANAGER}")
    rendered = shell(
        f"helm template outrider {ROOT}/deploy/helm/outrider --namespace outrider"
        " --kube-version 1.34.0 --values outrider-values.yaml"
    )
    objects = {found["kind"]: found for found in filter(None, yaml.safe_load_all(rendered))}
    volumes = objects["DaemonSet"]["spec"]["template"]["spec"]["volumes"]
    (items,) = (volume["secret"]["items"] for volume in volumes if "secret" in volume)
    secret = objects["Secret"]["data"]
    text = objects["ConfigMap"]["data"]["outrider.toml"].replace("/etc/outrider-secrets", "secrets")
    text = text.replace("/var/lib/outrider/credential", "secrets/node")
    text += f'\n[[fleet.nodes]]\nnode = "gpu01"\naddress = "{NODE}"\ngpus = 0\n'
    for pod, names in (("head", secret), ("node", [item["key"] for item in items])):
        Path(pod, "secrets").mkdir(exist_ok=True)
        Path(pod, "outrider.toml").write_text(text)
        for name in names:
            Path(pod, "secrets", name).write_bytes(base64.b64decode(secret[name]))
            Path(pod, "secrets", name).chmod(0o440)
    account = Path("/run/secrets/kubernetes.io/serviceaccount")
    shutil.copy("head/secrets/ca.pem", account / "ca.crt")
    shutil.copy("head/secrets/metrics", account / "token")
    os.environ |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "9"}


def get(url: str, token: str = "", *, is_agent: bool = False) -> str:
    """Return an answer over TLS, or nothing. An agent's certificate does not name its host."""
    trust = ssl.create_default_context(cafile="head/secrets/ca.pem")
    trust.verify_flags &= ~ssl.VERIFY_X509_STRICT
    trust.check_hostname = not is_agent
    line = Path("head/secrets", token).read_text().strip() if token else ""
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {line}"})
    try:
        with urllib.request.urlopen(request, context=trust) as answer:
            return answer.read().decode()
    except OSError:
        return ""


def main(kind: str) -> None:
    """Let the job fail while Alertmanager is down, and start that afterwards."""
    shell(NAMESPACES)
    if kind == "kubernetes":
        set_up_chart()
    else:
        set_up_hosts(kind)
    # Alertmanager borrows the witnesses' certificate, which has the name `localhost`.
    os.environ["SSL_CERT_FILE"] = str(Path("head/secrets/ca.pem").absolute())
    shell("""cd head; outrider enroll gpu01 --out ../node/secrets/node
        outrider up > ../up.log 2>&1 &
        outrider status --wait 300 >&2 || true
        cd ../node; outrider agent --node gpu01 > ../agent.log 2>&1 &""")
    until(lambda: "1 of 1 node" in shell("cd head; outrider status", check=False))
    Path("/run/job/train.py").write_text(JOB)
    job = "OUTRIDER_AGENT=/run/outrider/gpu01/agent.sock OUTRIDER_JOB=llm HOME=/run/job"
    shell(
        f"cd /run/job; {job} {AS_USER} outrider run --max-restarts 0 train.py >&2 || true",
    )
    until(lambda: "incident.confirmed" in shell("cd head; outrider outbox --state failed --json"))
    until(lambda: "gets no alerts" in shell("cd head; outrider status", check=False))
    Path("web.yml").write_text(
        "tls_server_config: {cert_file: head/secrets/witness.pem,"
        " key_file: head/secrets/witness.pem}"
    )
    Path("alertmanager.yml").write_text("{route: {receiver: none}, receivers: [{name: none}]}")
    shell("""prometheus-alertmanager --config.file=alertmanager.yml --web.config.file=web.yml \\
        --storage.path=alerts --cluster.listen-address= > alertmanager.log 2>&1 &""")
    alerts = until(lambda: "llm" in (text := get(f"{ALERTMANAGER}/api/v2/alerts")) and text)
    witness = "outrider-witness-0.outrider.svc" if kind == "kubernetes" else "head"
    agents_token = "agent-metrics" if kind == "kubernetes" else "metrics"
    answers = {
        "alerts": alerts,
        "incidents": get(f"https://{witness}:9481/v1/incidents", "viewer"),
        "incidents for Prometheus": get(f"https://{witness}:9481/v1/incidents", "metrics"),
        "witness's metrics": get(f"https://{witness}:9481/metrics", "metrics"),
        "agent's metrics": get("https://gpu01:9470/metrics", agents_token, is_agent=True),
        "agent's metrics for anyone": get("https://gpu01:9470/metrics", "", is_agent=True),
        "stored": shell("grep -rlaF made-up /var/lib/outrider /run/outrider || true"),
    }
    print(json.dumps(answers))


if __name__ == "__main__":
    main(sys.argv[1])
