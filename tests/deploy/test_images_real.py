"""Both images are built from the Dockerfile, and an agent in one reports to witnesses in the other.

The base is this machine's Python with a shell and nothing else, so no registry of images is needed.
"""

import importlib.util
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from drills.harness.disk import unmount
from testbed.pods.images import PARTS, archives

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(
        not shutil.which("buildah") or os.geteuid(), reason="needs buildah and root"
    ),
]
ROOT = Path(__file__).parents[2]
PACKAGES = "outrider collectors detectors alerts dashboards drills"


def shell(script: str, folder: Path, *prefix: str) -> str:
    """Run a script whose buildah keeps everything in `folder`."""
    storage = f"--storage-driver overlay --root {folder}/store --runroot {folder}/run"
    script = f'buildah() {{ command buildah {storage} "$@"; }}\n{script}'
    done = subprocess.run(
        ["timeout", "--signal=KILL", "900", *prefix, "bash", "-ec", script],
        cwd=folder,
        env=os.environ | {"BUILDAH_ISOLATION": "chroot"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


@pytest.fixture(scope="module")
def built(images: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Return a folder whose buildah has the containers `agent` and `witness`."""
    folder = tmp_path_factory.mktemp("images")
    # Layers are stacked and not copied, which does not work on every file system.
    shell(f"mount -t tmpfs -o mode=700 tmpfs {folder}", folder)
    try:
        for part in PARTS:
            shell(f"buildah from --name {part} docker-archive:{archives(images)[part]}", folder)
        yield folder
    finally:
        unmount(folder)


@pytest.mark.parametrize("part", PARTS)
def test_image_has_every_file_and_a_true_bill_of_materials(built: Path, part: str) -> None:
    inside = Path(shell(f"buildah mount {part}", built).strip()) / "opt" / part
    (installed,) = inside.glob("lib/*/site-packages")
    tracked = shell(f"git -C {ROOT} ls-files {PACKAGES}", built).split()
    assert [name for name in tracked if not (installed / name).exists()] == []
    text = (inside / "sbom.cdx.json").read_text()
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(text) is None
    purls = " ".join(component["purl"] for component in json.loads(text)["components"])
    pins = (ROOT / f"requirements/{part}.txt").read_text().replace("==", "@").split()
    assert set(re.findall(r"pypi/(\S+)", purls)) == set(pins)
    licences = installed.glob("dashboards/console/static/vendor/LICENSE.*")
    assert set(re.findall(r"npm/(\w+)", purls)) == {path.name.split(".")[1] for path in licences}


@pytest.mark.parametrize("part", PARTS)
def test_bytecode_is_valid_whatever_times_the_files_have(built: Path, part: str) -> None:
    inside = Path(shell(f"buildah mount {part}", built).strip()) / "opt" / part
    sources = list(inside.glob("lib/*/site-packages/outrider/**/*.py"))
    assert sources
    for source in sources:
        compiled = Path(importlib.util.cache_from_source(source)).read_bytes()
        assert compiled[8:16] == importlib.util.source_hash(source.read_bytes()), source  # PEP 552


def test_a_fault_at_the_agent_is_confirmed_by_the_witnesses(built: Path) -> None:
    script = """
        ip link set lo up
        mount -t tmpfs tmpfs /dev/shm
        install -d -o 10001 site
        run() { buildah run -v $PWD/site:/site --workingdir /site "$1" -- outrider "${@:2}"; }
        run witness config init --for hosts --nodes localhost --gpus 0 --witnesses 127.0.0.1 \
            --folder .
        run witness enroll --out secrets/node localhost
        printf '[collectors]\\nkmsg_path = "kmsg"\\n' >> site/outrider.toml
        echo '3,1,0,-;NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.' > site/kmsg
        run witness up >&2 &
        run witness status --wait 120
        run agent agent --node localhost >&2 &
        until run witness incidents --state confirmed | grep gpu.; do kill -0 $!; sleep 1; done
        run agent doctor --node localhost
        run witness pause
        stat -c 'owner %u' site/state/ledger.db"""
    printed = shell(script, built, "unshare", "--net", "--pid", "--mount-proc", "--kill-child")
    assert "gpu.fallen_off_bus" in printed and "owner 10001" in printed
