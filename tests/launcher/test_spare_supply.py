"""A waiting spare gets the imports and compile caches of the job, from the job's user alone."""

import asyncio
import os
import random
import time
import zlib
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.launchers import Start, end, is_open, read_until, until

from drills.harness.ports import free_port
from outrider.launcher import compile_caches, spare_supply
from outrider.launcher.messages import Fetch, encode
from tests.launcher.test_standbys import HEAD, PREPARED, install

#: Stands in for a rank that has compiled: it reports its cache, and a step.
SCRIPT = f"""{HEAD}
import glob, zlib, lib_a
from outrider.launcher.imports.record import ImportRecord
from outrider.protocol.start_times import Mark, set_mark
cache = os.environ["TORCHINDUCTOR_CACHE_DIR"]
if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    files = glob.glob("*/*", root_dir=cache)
    print(preloaded, files, [zlib.crc32(open(cache + "/" + name, "rb").read()) for name in files])
    sys.exit(len(files))
folder = os.path.dirname(os.environ["OUTRIDER_LAUNCHER_NOTES"])
(report,) = [p for p in glob.glob(folder + "/*") if "-imports-" in os.path.realpath(p)]
ImportRecord(cache_folders=dict(inductor=cache)).append_to(report)
set_mark(Mark.FIRST_STEP)
input()
"""


def write(path: Path, content: bytes = b"code", mode: int = 0o644) -> Path:
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)
    os.utime(path, (1, 1))
    return path


@pytest.mark.slow
@pytest.mark.real
def test_spare_starts_with_the_jobs_imports_and_caches_and_then_without(
    start: Start, tmp_path, monkeypatch
):
    install(tmp_path, a="")
    kernel = random.Random(1).randbytes(2_500_000)
    write(tmp_path / "n0/ab/kernel.so", kernel)
    write(tmp_path / "n0/locks/kernel")
    port = free_port()
    common = ("--nnodes=2", "--spares=1", "--max-restarts=1", f"--rdzv-endpoint=127.0.0.1:{port}")
    launchers = []
    for number in (1, 0):  # the spare coordinates
        monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / f"n{number}"))
        launchers.append(start(SCRIPT, *common, f"--node=n{number}", f"--node-rank={number}"))
        until(lambda: is_open(port))
    spare, first = launchers
    read_until(spare, PREPARED, "has received 1 files")
    first.kill()
    assert end(spare)[:2] == (0, f"['lib_a'] ['ab/kernel.so'] [{zlib.crc32(kernel)}]\n[] [] []\n")


@pytest.mark.parametrize(
    ("answers", "files_max", "arrived"), [(2, 3, 0), (3, 3, 0), (4, 3, 3), (4, 2, 0)]
)
def test_cache_entry_arrives_whole_or_not_at_all(
    tmp_path, monkeypatch, answers, files_max, arrived
):
    for name in ("__grp__kernel.json", "kernel.cubin", "kernel.json"):
        write(tmp_path / "source/hash" / name)
    places = [{"triton": str(tmp_path / name)} for name in ("source", "spare")]
    monkeypatch.setattr(compile_caches, "default_folders", Mock(side_effect=places))
    monkeypatch.setattr(spare_supply, "FILES_MAX", files_max)
    supplier = spare_supply.Supplier(list)
    supplier.folders = set(places[0].items())

    async def copy() -> None:
        up, down = asyncio.Queue(), asyncio.Queue()
        spare = Mock(send=up.put_nowait, receive=down.get, close=lambda: up.put_nowait(b""))
        receiver = spare_supply.Receiver(AsyncMock(return_value=spare), print, print)
        fetching = asyncio.create_task(receiver.fetch(Mock()))
        sends = iter([*[down.put_nowait] * answers, fetching.cancel])
        await up.get()
        await supplier.serve(Mock(send=lambda line: next(sends)(line), receive=up.get))
        await asyncio.wait([fetching])

    asyncio.run(copy())
    assert len(list(tmp_path.glob("spare/*/*"))) == arrived


@pytest.mark.slow(quick=["auto"])
@pytest.mark.real
@pytest.mark.parametrize("secret", ["auto", "none"])
def test_nothing_is_supplied_without_a_proof_of_the_secret(start: Start, secret: str) -> None:
    port = free_port()
    process = start("input()", f"--rdzv-endpoint=127.0.0.1:{port}", f"--secret-file={secret}")
    until(lambda: is_open(port))

    async def fetch() -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(encode(Fetch()))
        answer = await reader.readline()
        writer.close()
        return answer

    assert b"folders" not in asyncio.run(fetch())
    process.stdin.write("\n")
    assert end(process)[0] == 0


def test_only_complete_files_that_no_other_user_can_write_are_offered(tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    write(cache / "a/kernel.so")
    write(cache / "a/kernel.lock")
    write(cache / "a/writable.so", mode=0o666)
    write(cache / "open/kernel.so").parent.chmod(0o777)
    os.utime(write(cache / "a/new.so"))
    (cache / "link").symlink_to(write(tmp_path / "private"))
    if os.getuid() == 0:
        os.chown(write(cache / "a/foreign.so"), 4321, 4321)
    now = (cache / "a/new.so").stat().st_mtime + 1
    cache.chmod(0o755)
    (file,) = compile_caches.list_files(cache, now)
    assert (file.name, compile_caches.read_part(cache, file, 1, 2)) == ("a/kernel.so", b"od")
    (cache / file.name).write_bytes(b"other")
    assert compile_caches.read_part(cache, file, 0, 2) == b""
    cache.chmod(0o777)
    assert compile_caches.list_files(cache, time.time()) == []


@pytest.mark.parametrize("name", ["../file", "/file", "a/../../file", "open/file"])
def test_no_file_is_written_outside_the_cache_or_where_others_can_write(tmp_path, name):
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    assert compile_caches.prepare_target(tmp_path, "a/b/file") == tmp_path / "a/b/file"
    with pytest.raises(PermissionError):
        compile_caches.prepare_target(tmp_path, name)
