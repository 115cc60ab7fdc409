"""Build the images of the project's Dockerfile without a container engine or a registry.

Their base is this machine's Python with a shell, so the pods can load this machine's torch.
`python -m testbed.pods.images DIR` builds them once for `outrider drill --images`.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Final

import click

from drills.harness.disk import mount_memory, unmount
from drills.harness.processes import DrillError, end, start

#: The clone that this package runs from.
SOURCE: Final = Path(__file__).parents[2]
DOCKERFILE: Final = SOURCE / "deploy" / "images" / "Dockerfile"
PARTS: Final = ("agent", "witness")
_TOOLS: Final = ("/bin/sh", "/bin/sleep", "/bin/cat", "/bin/prlimit", "/bin/setpriv")
_UNUSED: Final = (
    "site-packages",
    "test",
    "idlelib",
    "config-*",
    "*.opt-?.pyc",
    "*tkinter*",
    "sitecu*",
)
#: What the manylinux wheels may expect of a system.
_EXPECTED: Final = r"=> (/\S+/lib(?:stdc\+\+|gcc_s|pthread|dl|rt|util)\.so\.\d+)"

_BUILD: Final = """
python=$1 dockerfile=$2 source=$3
buildah() {
    command buildah --storage-driver overlay --root "$PWD/store" --runroot "$PWD/run" "$@"
}
# This Python's own environment may have no pip, or be in the middle of its installation.
"$python" -m venv downloader
downloader/bin/pip download -q --disable-pip-version-check --dest wheels hatchling \
    -r "$source/requirements/agent.txt" -r "$source/requirements/witness.txt"
base=$(buildah from scratch)
buildah add "$base" base /
buildah config --env PATH=/bin --cmd "sleep infinity" "$base"
buildah commit --rm "$base" localhost/base:drill
build() {
    buildah bud -f "$dockerfile" --target "$1" -t "localhost/$1:drill" -v "$PWD/wheels:/wheels" \
        --build-arg BASE=localhost/base:drill --build-arg INDEX="--no-index --find-links /wheels" \
        "$source"
}
build agent &
build witness
wait $!
for part in base agent witness; do
    buildah push "localhost/$part:drill" "docker-archive:../$part.tar:localhost/$part:drill"
done
"""


def image_name(part: str) -> str:
    """Return the name of `agent`, `witness`, or `base`, which only sleeps."""
    return f"localhost/{part}:drill"


def archives(folder: Path) -> dict[str, Path]:
    """Return the file of each image in a folder."""
    return {part: folder / f"{part}.tar" for part in ("base", *PARTS)}


def write_base(base: Path) -> None:
    """Write a root file system with this Python, a shell, and the libraries of both."""
    python = Path(sys.executable).resolve()
    # Python looks for it beside its real path, and pyenv, for one, reaches that by a link.
    library = Path(sysconfig.get_path("stdlib")).resolve()
    shutil.copytree(library, f"{base}{library}", ignore=shutil.ignore_patterns(*_UNUSED))
    # Bytecode has its source's time in whole seconds, and buildah would round some up.
    for source in Path(f"{base}{library}").rglob("*.py"):
        seconds = int(source.stat().st_mtime)
        os.utime(source, (seconds, seconds))
    # The originals: conda's modules find their libraries by a path relative to their own.
    copied = Path(f"{base}{library}").glob("lib-dynload/*.so")
    modules = [str(library / "lib-dynload" / path.name) for path in copied]
    shared = set(re.findall(r"\s(/\S+) \(", _output("ldd", str(python), *_TOOLS, *modules)))
    shared |= set(re.findall(_EXPECTED, _output("ldconfig", "-p")))
    for file in (
        str(python),
        *_TOOLS,
        *shared,
        *map(str, Path("/usr/share/python-wheels").glob("*")),
    ):
        Path(f"{base}{file}").parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, f"{base}{file}")
    (base / "bin" / "python3").symlink_to(python)
    _output("mkdir", "-m", "1777", "-p", str(base / "tmp"))
    _output("chmod", "-R", "a+rX", str(base))


async def build_images(folder: Path) -> None:
    """Write `base.tar`, `agent.tar` and `witness.tar`. It needs pip's index.

    Raises:
        DrillError: that fails.
    """
    work = folder / "build"
    log = folder / "build.log"
    try:
        for old in (log, *archives(folder).values()):
            old.unlink(missing_ok=True)
        mount_memory(work)
        write_base(work / "base")
        words = ["sh", "-ec", _BUILD, "sh", sys.executable, str(DOCKERFILE), str(SOURCE)]
        environment = os.environ | {"BUILDAH_ISOLATION": "chroot", "TMPDIR": str(work)}
        process = await start(words, log, cwd=work, env=environment)
        try:
            if await process.wait():
                raise DrillError(f"the images cannot be built; see {log}")
        finally:
            await end(process)
    except (OSError, subprocess.SubprocessError) as error:
        raise DrillError(f"the images cannot be built: {error}") from None
    finally:
        unmount(work)


def _output(*words: str) -> str:
    return subprocess.run(words, check=True, capture_output=True, text=True, timeout=60).stdout


@click.command()
@click.argument("folder", type=click.Path(file_okay=False, resolve_path=True, path_type=Path))
def main(folder: Path) -> None:
    """Build the images into FOLDER. It needs root and buildah, but no torch."""
    try:
        asyncio.run(build_images(folder))
    except DrillError as error:
        raise click.ClickException(str(error)) from None


if __name__ == "__main__":
    main()
