"""Free memory is the least that the machine and any enclosing control group leave."""

from pathlib import Path

import pytest

from outrider.base.system.host_memory import free_bytes, is_in_memory, is_killed_alone

V2 = ("cgroup2 cgroup2 rw", "0::", "memory.max", "memory.current", "inactive_file")
V1 = (
    "cgroup cgroup rw,memory",
    "4:memory:",
    "memory.limit_in_bytes",
    "memory.usage_in_bytes",
    "total_inactive_file",
)


def write(folder: Path, files: dict[str, object]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{text}\n")


@pytest.mark.parametrize("version", [V1, V2])
@pytest.mark.parametrize(
    ("mounted", "limited"), [("/", "slurm/job"), ("/", "slurm/job/task"), ("/slurm/job", ".")]
)
@pytest.mark.parametrize(("available_kib", "expected"), [(1000, 5000), (2, 2048)])
def test_the_tightest_limit_counts_and_cached_files_are_free(
    tmp_path, version, mounted, limited, available_kib, expected
):
    kind, prefix, limit, usage, cache = version
    write(
        tmp_path,
        {
            "meminfo": f"MemTotal: 9000 kB\nMemAvailable: {available_kib} kB",
            "self/cgroup": f"{prefix}/slurm/job/task",
            "self/mountinfo": f"40 36 0:36 {mounted} {tmp_path}/my\\040groups rw - {kind}",
        },
    )
    stat = f"shmem 500\n{cache} 3000"
    write(tmp_path / "my groups" / limited, {limit: 10_000, usage: 8000, "memory.stat": stat})
    assert free_bytes(tmp_path) == expected


@pytest.mark.parametrize(("own", "above", "is_alone"), [(0, 0, True), (1, 0, False), (0, 1, False)])
def test_a_process_whose_group_dies_with_it_is_not_killed_alone(tmp_path, own, above, is_alone):
    assert not is_killed_alone(tmp_path), "nothing is known"
    files = {
        "self/cgroup": "0::/pod/rank",
        "self/mountinfo": f"1 0 0:1 / {tmp_path}/groups rw - cgroup2 cgroup2 rw",
        "groups/pod/memory.oom.group": above,
        "groups/pod/rank/memory.oom.group": own,
    }
    write(tmp_path, files)
    assert is_killed_alone(tmp_path) == is_alone


def test_the_nearest_mount_decides_whether_a_folder_is_in_memory(tmp_path):
    mounts = f"1 0 0:1 / / rw - tmpfs tmpfs rw\n2 1 0:2 / {tmp_path}/shared rw - nfs4 nas:/ rw"
    write(tmp_path, {"self/mountinfo": mounts})
    assert is_in_memory(tmp_path / "other", tmp_path)
    assert not is_in_memory(tmp_path / "shared/job", tmp_path)


def test_the_memory_of_gpus_that_linux_shows_as_numa_nodes_is_not_free(tmp_path):
    write(tmp_path / "proc", {"meminfo": "MemAvailable: 1000 kB"})
    for number, (processors, free_kib) in enumerate([("0-71", 200), ("", 300), ("", 400)]):
        meminfo = f"Node {number} MemTotal: 500 kB\nNode {number} MemFree: {free_kib} kB"
        node = tmp_path / f"sys/devices/system/node/node{number}"
        write(node, {"cpulist": processors, "meminfo": meminfo})
    assert free_bytes(tmp_path / "proc") == 300 * 1024
