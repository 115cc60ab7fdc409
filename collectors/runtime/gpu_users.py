"""Join the ranks of a node with the driver's list of processes on each GPU."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from collectors.runtime.files import read_text
from collectors.runtime.process_tree import parse_stat
from collectors.runtime.types import RankUpdate
from outrider.model.job_keys import id_of, job_key, name_of

#: Reused pids may form a loop.
_ANCESTORS_MAX: Final = 32


class GpuUsers:
    """Which job uses which GPUs. A GPU that no longer answers keeps its last list."""

    def __init__(self, proc_root: str = "/proc") -> None:
        self._proc_root = proc_root
        #: Job -> each rank with its pid, and with the UUID that it has named itself, if any.
        self._ranks: dict[str, list[tuple[int, int, str]]] = {}
        #: UUID -> pid -> bytes of that GPU's memory, with those of the processes below it.
        self._processes: dict[str, Mapping[int, int]] = {}

    def set_ranks(self, update: RankUpdate) -> None:
        """Replace the ranks."""
        self._ranks = {}
        for rank in update.ranks:
            key = job_key(rank.job, rank.launch)
            self._ranks.setdefault(key, []).append((rank.rank, rank.pid, rank.gpu_uuid))
        for found in update.found:
            self._ranks.setdefault(found.job, []).append((found.rank, found.program, ""))

    def set_processes(self, uuid: str, bytes_by_pid: Mapping[int, int]) -> None:
        """Replace the processes of one GPU."""
        sizes = self._processes[uuid] = Counter[int]()
        for pid, size_bytes in bytes_by_pid.items():
            sizes.update(dict.fromkeys(self._with_ancestors(pid), size_bytes))

    def _with_ancestors(self, pid: int) -> Iterator[int]:
        """Yield a process and those above it: a rank may leave its GPUs to its children."""
        for _ in range(_ANCESTORS_MAX):
            yield pid
            stat = parse_stat(read_text(f"{self._proc_root}/{pid}/stat") or "")
            if stat is None or (pid := stat[2]) <= 1:
                return

    def reports(self) -> list[tuple[str, dict[str, object]]]:
        """Return name and `RankGpusPayload` of each job that uses GPUs which it has not named."""
        reports = []
        for key, ranks in sorted(self._ranks.items()):
            pairs = []
            used: set[str] = set()
            for rank, pid, named in sorted(ranks):
                sizes = {uuid: pids[pid] for uuid, pids in self._processes.items() if pid in pids}
                used.update(sizes)
                if named or sizes:
                    pairs.append((rank, named or max(sizes, key=sizes.__getitem__)))
            others = sorted(used.difference(uuid for _, uuid in pairs))
            if others or len(pairs) > sum(bool(named) for _, _, named in ranks):
                data: dict[str, object] = {"uuids": pairs, "others": others, "launch": id_of(key)}
                reports.append((name_of(key), {name: data[name] for name in data if data[name]}))
        return reports
