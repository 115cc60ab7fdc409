"""Join the ranks of a node with the driver's list of processes on each GPU. No I/O."""

from collections.abc import Mapping

from collectors.runtime.types import RankUpdate
from outrider.model.job_keys import id_of, job_key, name_of


class GpuUsers:
    """Which job uses which GPUs. A GPU that no longer answers keeps its last list."""

    def __init__(self) -> None:
        #: Job -> each rank with its pid, and with the UUID that it has named itself, if any.
        self._ranks: dict[str, list[tuple[int, int, str]]] = {}
        #: UUID -> pid -> bytes of that GPU's memory.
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
        self._processes[uuid] = bytes_by_pid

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
