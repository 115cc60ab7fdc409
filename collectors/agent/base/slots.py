"""The local ranks' memory files, which outlive both the rank and the agent.

A rank's user may be hostile. The user owns no file and cannot open any by name, but only receives
descriptors.

- The progress page is a memfd whose size is sealed, so the agent can map it: a process that touches
  a mapping behind the end of a truncated file dies by SIGBUS.
- A copy area must last while neither rank nor agent runs, which no memfd does. It is a file in a
  folder that only the agent can enter. Such a file cannot be sealed, so the agent never maps it.
"""

import contextlib
import io
import mmap
import os
import re
import threading
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from urllib.parse import quote

import msgspec

from collectors.agent.base.removed_areas import RemovedAreas, open_rank_file
from collectors.runtime.files import list_folder, replace_file
from collectors.runtime.pidfd import process_start_ticks
from collectors.runtime.tenants import pod_tenant
from outrider.base.system.host_memory import free_bytes
from outrider.base.system.linux import fix_size, has_fixed_size, memory_file
from outrider.model.job_keys import JobUser, Tenant, job_key, own_id
from outrider.protocol import area, cells, progress_page
from outrider.protocol.copy_budget import (
    MemoryUse,
    UserShare,
    unused_claims,
    use_of,
    why_over_budget,
)
from outrider.protocol.wire import UNREADABLE
from outrider.signals import JobOwner

#: Bound against a runaway program; more than any node has. One user gets at most half, the next one
#: half of the rest.
SLOTS_MAX = 128
#: Part of the file system that the copies of one user may take, and of the budget of a node without
#: GPUs. The host's root is not limited.
USER_PART = 0.8
#: The driver lists the node's GPUs here.
GPUS_FOLDER = "/proc/driver/nvidia/gpus"
#: Reserving memory takes about a second for 2 GB. Up to this size it is done at once, above in a
#: thread.
RESERVE_NOW_BYTES = 64 << 20
#: A file on huge pages may take this much more memory than its size.
HUGE_PAGE_BYTES = 2 << 20
#: Open files of a rank among which the agent looks for its progress page and its GPUs.
DESCRIPTORS_MAX = 10_000
#: The rank's cells without sequence number and beat of the side cell, which change all the time.
_BEFORE_BEAT = slice(0, progress_page.SIDE_AT)
_AFTER_BEAT = slice(progress_page.SIDE_AT + 16, progress_page.COMMAND_AT)


class SlotError(Exception):
    """A rank cannot have memory; the text is the answer to its `hello`."""


def _sealed_file(name: str, body: bytes | bytearray) -> int:
    """Return the descriptor of a new file in memory whose size cannot change."""
    descriptor = memory_file(name, sealable=True)
    os.write(descriptor, body)
    fix_size(descriptor)
    return descriptor


def _open_files(pid: int) -> dict[str, str]:
    """Return the link of each open file of a process -> the file's name."""
    found = {}
    for number in list_folder(f"/proc/{pid}/fd")[:DESCRIPTORS_MAX]:
        with contextlib.suppress(OSError):
            found[f"/proc/{pid}/fd/{number}"] = os.readlink(f"/proc/{pid}/fd/{number}")
    return found


def open_gpus(pid: int) -> tuple[str, ...] | None:
    """Return the GPUs that a process has open, which its scheduler has allowed; None: unknown."""
    names = set(_open_files(pid).values())
    gpus = (name for name in names if re.fullmatch(r"/dev/nvidia\d{1,3}", name))
    return tuple(sorted(gpus)) if names else None


def _find_progress_page(pid: int, like: int) -> int | None:
    """Open a process's progress page from an earlier agent. `like`: a memfd of the same name.

    The process can put any file behind its descriptors at any moment, also one that hangs.
    """
    wanted = _name_and_mount(like)
    for link in (link for link, name in _open_files(pid).items() if name == wanted[0]):
        with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
            held = os.open(link, os.O_PATH | os.O_CLOEXEC)
            opened.callback(os.close, held)
            if _name_and_mount(held) != wanted or os.fstat(held).st_uid != os.geteuid():
                continue
            progress_fd = open_rank_file(Path(f"/proc/self/fd/{held}"))
            opened.callback(os.close, progress_fd)
            is_sealed = has_fixed_size(progress_fd)
            if is_sealed and os.fstat(progress_fd).st_size == progress_page.PAGE_BYTES:
                return os.dup(progress_fd)
    return None


def _name_and_mount(descriptor: int) -> tuple[str, list[str]]:
    """Return what the kernel has on an open file without asking its file system."""
    lines = Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines()
    return os.readlink(f"/proc/self/fd/{descriptor}"), [line for line in lines if "mnt_id" in line]


def _cut_back(areas: list[tuple[int, int]]) -> None:
    for descriptor, size in areas:
        with contextlib.suppress(OSError):
            os.ftruncate(descriptor, size)
        os.close(descriptor)


class ConnectedRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank: the fields of its `RankHello`, and what the agent adds.

    Attributes:
        pid, uid, gid: from the kernel.
        pod_tenant: the tenant of its pod, or an account that this node lacks; empty: it is `uid`.
        launcher_uid: the user of the `outrider run` that has started it, if that is another.
        start_ticks: when the process started, in clock ticks since boot.
        open_gpus: the device files of GPUs that it had open at its `hello`; None: unknown.
        shared_folders: those that the rank can write to and that are the same for the agent.
        partner, second_partner: `address:port` of the nodes that the hello names; empty: none.
        previous_key: the `copies_key` of the attempt whose copies it has inherited.
        disowned: its state may be corrupt, so no later attempt gets its copies.
    """

    job: str
    slot: int
    rank: int
    attempt: int = 1
    world: int = 0
    copy_bytes: int = 0
    saves: bool = False
    fence: int = 0
    gpu: int | None = None
    gpu_uuid: str = ""
    launch: str = ""
    owner: JobOwner | None = None
    base: int | None = None
    snapshots: str = ""
    dump_prefix: str = ""
    shared_folders: tuple[str, ...] = ("/",)
    partner: str = ""
    second_partner: str = ""
    copies_key: str = ""
    node_ranks: int = 1
    partner_nodes: int = 0
    restores: bool = False
    previous_key: str = ""
    disowned: bool = False
    pid: int = 0
    uid: int = 0
    gid: int = 0
    pod_tenant: str = ""
    launcher_uid: int | None = None
    boot: str = ""
    start_ticks: int = msgspec.field(default=0, name="born")
    open_gpus: tuple[str, ...] | None = None

    @property
    def key(self) -> tuple[str, str, int]:
        return (self.job, self.job_id, self.slot)

    @property
    def tenant(self) -> Tenant:
        return self.pod_tenant or self.uid

    @property
    def job_user(self) -> JobUser:
        uid = self.uid if self.launcher_uid is None else self.launcher_uid
        return JobUser(uid, self.pod_tenant or uid)

    @property
    def job_id(self) -> str:
        """Its job's id on this node, which no other user can give; empty: it is unknown."""
        return self.launch and own_id(self.launch, self.job_user.key)

    @property
    def job_key(self) -> str:
        return job_key(self.job, self.job_id)

    @property
    def job_at_partner(self) -> str:
        """Its job's name and user. A later submission takes over the areas at a partner."""
        return job_key(self.job, self.tenant)

    @property
    def claim(self) -> tuple[str, int]:
        """Its job, and its share of the memory for the copies of partner nodes, in bytes."""
        size_bytes = self.copy_bytes and self.partner_nodes * area.area_bytes(self.copy_bytes)
        return self.job_at_partner, size_bytes

    def is_of(self, job: str | None, launch: str | None) -> bool:
        """Return whether an order for a job's name and id means this rank; None: any."""
        ids = (self.launch, self.job_id)
        return job in (None, self.job) and (not launch or launch in ids or not self.launch)


def of_newest_start(ranks: Collection[ConnectedRank]) -> set[ConnectedRank]:
    """Return those of a node's ranks that belong to the last start of their job there.

    The slot of a rank that has moved to another node stays for minutes, and its attempt does not
    identify it: each submission counts from 1.
    """
    in_order = sorted(ranks, key=lambda rank: (rank.start_ticks, rank.attempt))
    newest = {(rank.job, rank.tenant): (rank.launch, rank.attempt) for rank in in_order}
    return {rank for rank in ranks if (rank.launch, rank.attempt) == newest[rank.job, rank.tenant]}


def described_ranks(folder: Path, job: str | None = None) -> dict[ConnectedRank, Path]:
    """Return the ranks, of one job or all, that a folder describes, each with its copy area."""
    found = {}
    pattern = "*.json" if job is None else f"{quote(job, safe='')}*.json"
    for path in sorted(folder.glob(pattern)):
        with contextlib.suppress(OSError, *UNREADABLE):  # it was removed meanwhile
            rank = msgspec.json.decode(path.read_bytes(), type=ConnectedRank)
            if job in (None, rank.job):
                found[rank] = path.with_suffix(".copy")
    return found


def user_share(
    rank: ConnectedRank, slots: Path, partner: Path | None, partner_bytes: int | None = None
) -> UserShare | None:
    """Return what the copies of a rank's user need on this node, and may take; None: all.

    That is half of the budget, and of the other half the share of the GPUs that the user has.

    Args:
        slots, partner: the folders of this node's copies, and of those kept for other nodes.
        partner_bytes: what is to be kept for the rank, which runs elsewhere; None: it starts here.
    """
    if rank.tenant in (0, os.getuid()):
        return None
    own, kept = (
        {other: path for other, path in found.items() if other.tenant == rank.tenant}
        for found in (described_ranks(slots), described_ranks(partner) if partner else {})
    )
    need = use_of(path.with_suffix(end) for path in own.values() for end in (".copy", ".previous"))
    need_bytes = need.size_bytes
    ranks = {other.key: other for other in own}
    if partner_bytes is None:
        ranks[rank.key] = rank
        need_bytes += area.area_bytes(rank.copy_bytes)
    claimed = sum(other.claim[1] for other in ranks.values())
    need_bytes += max(claimed, use_of(kept.values()).size_bytes + (partner_bytes or 0))
    if not (count := len(list_folder(GPUS_FOLDER))):
        return UserShare(need_bytes, USER_PART)
    if any(other.open_gpus is None for other in ranks.values()):
        return None
    gpus = {gpu for other in ranks.values() for gpu in other.open_gpus or ()}
    return UserShare(need_bytes, (1 + len(gpus) / count) / 2)


class Slot:
    """The open files of one slot.

    Attributes:
        ended: its process has exited; the memory stays, so that the copy can still be read.
        ended_t: when the agent saw that, monotonic seconds.
        finished: it had announced the end of its run by then, and did not exit with an error. Its
            user can still change the progress page later.
        has_trained: it has finished a step.
        saved_step: the newest that it has reported as committed.
        has_no_room: its memory could not be reserved, so the rank may ask again for less.
        is_unseen: the rank writes to a progress page that this agent cannot read, until it connects
            again.
        previous: the copy area of the attempt before, until this rank has finished a step.
        progress: a link to the progress page, for programs of the agent's own user.
    """

    def __init__(
        self, folder: Path, rank: ConnectedRank, removed: RemovedAreas, base: str = ""
    ) -> None:
        launch = f"@{quote(rank.job_id, safe='')}" if rank.launch else ""
        base = base or f"{quote(rank.job, safe='')}{launch}.{rank.slot}.{rank.attempt}"
        self.rank = rank
        self.progress = folder / f"{base}.progress"
        self.copy = folder / f"{base}.copy"
        self.meta = folder / f"{base}.json"
        self.previous = folder / f"{base}.previous"
        self.previous_bytes = 0
        self.ended = False
        self.ended_t = 0.0
        self.finished = False
        #: The rank has closed a run, and has not seen the snapshot of its last step committed.
        self.has_unsaved_step = False
        self.has_trained = False
        self.saved_step = -1
        self.reserved = False
        self.has_no_room = False
        self.is_unseen = False
        self._removed = removed
        self._progress_page_fd = -1
        self._memory: mmap.mmap | None = None
        self._last_read = b""

    def create(self) -> None:
        """Create the files. Raises OSError."""
        area.create(self.copy, copy_bytes=self.rank.copy_bytes)
        self.open()
        if area.area_bytes(self.rank.copy_bytes) <= RESERVE_NOW_BYTES:
            self.reserve()  # before the rank's user has the file and can delay this
        replace_file(self.meta, msgspec.json.encode(self.rank), private=True)

    @contextlib.contextmanager
    def descriptors(self) -> Iterator[list[int]]:
        """Open the rank's progress page, copy area and previous area. Raises OSError."""
        paths = [self.progress, self.copy, *([self.previous] if self.previous_bytes else [])]
        with contextlib.ExitStack() as opened:
            yield [opened.enter_context(io.FileIO(open_rank_file(path))).fileno() for path in paths]

    @property
    def size_bytes(self) -> int:
        """Memory of its copy areas."""
        return area.area_bytes(self.rank.copy_bytes) + self.previous_bytes

    @property
    def pending_bytes(self) -> int:
        """Memory that its copy area is about to take."""
        if not (self.reserved or self.has_no_room):
            with contextlib.suppress(OSError):
                allocated = self.copy.lstat().st_blocks * 512
                return max(0, area.area_bytes(self.rank.copy_bytes) - allocated)
        return 0

    def areas(self) -> list[tuple[Path, int]]:
        """Return its copy areas, each with the bytes that it was given."""
        previous = [(self.previous, self.previous_bytes)] if self.previous_bytes else []
        return [(self.copy, area.area_bytes(self.rank.copy_bytes)), *previous]

    def labels(self) -> list[area.Label]:
        """Return the labels of the rank's complete copies."""
        try:
            descriptor = open_rank_file(self.copy)
        except OSError:
            return []
        try:
            return area.read_labels(descriptor)
        finally:
            os.close(descriptor)

    def has_copy_to_fetch(self) -> bool:
        """Return whether its rank has failed and left a copy that another node may ask for."""
        if not self.ended or self.finished:
            return False
        is_inherited = bool(self.previous_bytes and self.rank.previous_key)
        own = self.labels() if self.rank.copies_key else []
        return is_inherited or any(label.step > self.saved_step for label in own)

    def is_of_process(self, rank: ConnectedRank) -> bool:
        """Return whether a `hello` is from the process that has this slot."""
        own = self.rank
        return (own.attempt, own.pid, own.start_ticks) == (rank.attempt, rank.pid, rank.start_ticks)

    def serves(self, rank: ConnectedRank) -> bool:
        """Return whether the files of this slot are what a `hello` asks for."""
        is_large_enough = self.rank.copy_bytes >= rank.copy_bytes and not self.has_no_room
        return self.is_of_process(rank) and is_large_enough

    def has_copies_for(self, rank: ConnectedRank) -> bool:
        """Return whether a rank that gets a new slot in place of this one may resume from it."""
        if self.rank.disowned or self.rank.tenant != rank.tenant:
            return False
        if self.rank.attempt < rank.attempt:
            return bool(self.previous_bytes or self.labels())
        return self.is_of_process(rank) and bool(self.previous_bytes)

    def inherit(self, earlier: Slot) -> None:
        """Take over the copies of the attempt before, or those that it had not replaced yet."""
        with contextlib.suppress(OSError):
            (earlier.previous if earlier.previous_bytes else earlier.copy).rename(self.previous)
            key = earlier.rank.previous_key if earlier.previous_bytes else earlier.rank.copies_key
            self.rank = msgspec.structs.replace(self.rank, previous_key=key)
            self.previous_bytes = earlier.previous_bytes or earlier.size_bytes
            earlier.previous_bytes = 0  # the same process gets the same names

    def release_previous(self) -> None:
        """Free the copies of the attempt before."""
        if self.previous_bytes:
            self._removed.add(self.previous, self.rank.tenant, self.previous_bytes)
            self.previous_bytes = 0
            self._removed.free()

    def release_own(self) -> None:
        """Replace the copy area of a rank that never finished a step by an empty one."""
        self._removed.add(self.copy, self.rank.tenant, area.area_bytes(self.rank.copy_bytes))
        self._removed.free(wait=True)
        self.rank = msgspec.structs.replace(self.rank, copy_bytes=0)
        area.create(self.copy, copy_bytes=0)
        replace_file(self.meta, msgspec.json.encode(self.rank), private=True)

    def update(self, hello: ConnectedRank) -> None:
        """Take over what a later `hello` of the same process may change. Raises OSError."""
        rank = msgspec.structs.replace(
            self.rank,
            partner=hello.partner,
            second_partner=hello.second_partner,
            partner_nodes=hello.partner_nodes,
            copies_key=hello.copies_key,
            saves=hello.saves,
            dump_prefix=hello.dump_prefix,
        )
        if rank != self.rank:
            self.rank = rank
            replace_file(self.meta, msgspec.json.encode(self.rank), private=True)

    def reserve(self) -> None:
        """Allocate the copy area's memory now. Raises OSError.

        Without this a write would kill the rank when no memory is left.
        """
        descriptor = open_rank_file(self.copy)
        try:
            os.posix_fallocate(descriptor, 0, area.area_bytes(self.rank.copy_bytes))
        finally:
            os.close(descriptor)
        self.reserved = True

    def open(self, *, adopted: bool = False) -> None:
        """Create the progress page, or take that of an earlier agent from the rank.

        If the rank has ended, a new progress page shows what it wrote last. If this agent may not
        look into the rank's process, the rank moves to the new progress page when it connects
        again.

        Raises:
            OSError: there is no copy area, or no memory.
        """
        body = progress_page.new_progress_page(attempt=self.rank.attempt, slot=self.rank.slot)
        with io.FileIO(open_rank_file(self.copy)) as copy:
            name = f"outrider-page-{os.fstat(copy.fileno()).st_ino}"
            last = copy.read(area.HEAD_BYTES)[area.LAST_CELLS]
        if last.startswith(progress_page.MAGIC):
            body[: len(last)] = last
        self._progress_page_fd = _sealed_file(name, body)
        if (
            adopted
            and (earlier := _find_progress_page(self.rank.pid, self._progress_page_fd)) is not None
        ):
            os.close(self._progress_page_fd)
            self._progress_page_fd = earlier
        else:
            self.is_unseen = adopted
        self._memory = mmap.mmap(self._progress_page_fd, progress_page.PAGE_BYTES)
        self.progress.unlink(missing_ok=True)
        self.progress.symlink_to(f"/proc/{os.readlink('/proc/self')}/fd/{self._progress_page_fd}")
        self.reader = progress_page.ProgressReader(self._memory)
        self.writer = progress_page.CommandWriter(self._memory)

    def has_changed(self) -> bool:
        """Return whether the progress page has more than a new beat since `read_cells`."""
        if (memory := self._memory) is None:
            return False
        last = self._last_read
        return (
            memory[_BEFORE_BEAT] != last[_BEFORE_BEAT] or memory[_AFTER_BEAT] != last[_AFTER_BEAT]
        )

    def read_cells(self) -> tuple[cells.TrainerCell | None, cells.SideCell | None]:
        """Return both cells of the rank; None for one that is incomplete."""
        assert self._memory is not None
        rank_cells = self._memory[progress_page.RANK_CELLS]
        if (
            rank_cells == self._memory[progress_page.RANK_CELLS]
        ):  # no write came between their bytes
            trainer, side = progress_page.read_still_cells(rank_cells)
            if trainer is not None and side is not None:
                self._last_read = rank_cells
                return trainer, side
        return self.reader.trainer(), self.reader.side()

    def side(self) -> cells.SideCell | None:
        """Return the side thread's cell; None if it is incomplete or the slot was removed."""
        return self.reader.side() if self._memory is not None else None

    def remove(self, *, wait: bool = True) -> None:
        """Close and unlink the files. A process that has mapped them keeps its own view."""
        if self._memory is not None:
            self._memory.close()
            self._memory = None
            os.close(self._progress_page_fd)
        for path in (self.progress, self.meta):
            path.unlink(missing_ok=True)
        for path, size in self.areas():
            self._removed.add(path, self.rank.tenant, size)
        self._removed.free(wait=wait)


class NodeSlots:
    """All slots of this node. A newer start of a slot's rank replaces the older one.

    Args:
        folder: where the files are.
        boot: the current boot; files of another boot are removed.
        bytes_max: limit on all copy areas; 0: only that of the file system.
        budget_bytes: for these and the areas in `partner_folder` together (`copy_budget`).
    """

    def __init__(
        self,
        folder: Path,
        boot: str,
        bytes_max: int = 0,
        *,
        budget_bytes: int = 0,
        partner_folder: Path | None = None,
    ) -> None:
        self._budget_bytes = budget_bytes
        self._partner_folder = partner_folder
        self._bytes_max = bytes_max
        self._folder = folder
        self._boot = boot
        self.removed = RemovedAreas()
        self._cutter: threading.Thread | None = None
        self._slots: dict[tuple[str, str, int], Slot] = {}

    def __iter__(self) -> Iterator[Slot]:
        return iter(list(self._slots.values()))

    def __len__(self) -> int:
        return len(self._slots)

    def adopt(self) -> list[Slot]:
        """Open the slots that an earlier agent left; remove invalid files."""
        for meta in sorted(self._folder.glob("*.json")):
            slot = self._adopt_one(meta)
            if slot is not None:
                self._slots[slot.rank.key] = slot
        kept = {
            path for slot in self._slots.values() for path in (slot.progress, slot.copy, slot.meta)
        }
        for slot in self:
            if slot.previous.is_file():
                slot.previous_bytes = slot.previous.stat().st_size
                kept.add(slot.previous)
        for path in self._folder.iterdir():
            if path not in kept and (path.is_symlink() or path.is_file()):
                path.unlink(missing_ok=True)
        return list(self._slots.values())

    def assign(
        self,
        rank: ConnectedRank,
        done: Callable[[Slot | None, str], None],
        on_reserving: Callable[[Slot], None] | None = None,
    ) -> None:
        """Find or create the slot of a rank.

        Calls `done(slot, "")` or `done(None, reason)`, possibly from another thread. If that has to
        wait for an allocation, `on_reserving` is called first.
        """
        try:
            slot = self._find_or_create(rank)
        except SlotError as error:
            done(None, str(error))
            return
        except OSError as error:
            done(None, f"memory file: {error.strerror}")
            return
        if slot.reserved:
            done(slot, "")
        else:
            if on_reserving is not None:
                on_reserving(slot)
            threading.Thread(
                target=self._reserve, args=(slot, done), name="reserve", daemon=True
            ).start()

    def reclaim(self) -> None:
        """Free removed areas, and cut back those that their users have enlarged."""
        self.removed.free()
        if self._cutter is not None and self._cutter.is_alive():
            return
        enlarged = []
        for path, size in (
            *self.removed.files(),
            *(slot_area for slot in self for slot_area in slot.areas()),
        ):
            with contextlib.suppress(OSError):
                found = path.stat()
                # fallocate can add memory behind the end of a file without changing its size.
                if found.st_size > size or found.st_blocks * 512 > size + HUGE_PAGE_BYTES:
                    enlarged.append((open_rank_file(path), size))
        if enlarged:  # in a thread: it waits for the user's writes, and gigabytes take long
            self._cutter = threading.Thread(target=_cut_back, args=(enlarged,), daemon=True)
            self._cutter.start()

    def drop(self, slot: Slot, *, wait: bool = True) -> None:
        """Remove a slot; `wait`: until its memory is released."""
        if self._slots.get(slot.rank.key) is slot:
            del self._slots[slot.rank.key]
            slot.remove(wait=wait)  # only once: a later slot may have files of the same names

    def disown(self, job: str | None, attempt: int, launch: str | None = None) -> None:
        """Pass the copies of this attempt of a job on neither to a partner nor to the next one."""
        for slot in (slot for slot in self if job and slot.rank.is_of(job, launch)):
            slot.release_previous()
            if (slot.rank.base or slot.rank.attempt) <= attempt:
                slot.rank = msgspec.structs.replace(
                    slot.rank, disowned=True, partner="", second_partner="", copies_key=""
                )
                with contextlib.suppress(OSError):
                    replace_file(slot.meta, msgspec.json.encode(slot.rank), private=True)

    def matching(
        self,
        job: str | None,
        ranks: tuple[int, ...],
        attempt: int | None,
        fence: int,
        launch: str | None = None,
    ) -> list[Slot]:
        """Return the running ranks that an order addresses.

        Ranks that were started under a newer fence are excluded.
        """
        return [
            slot
            for slot in self._slots.values()
            if not slot.ended
            and slot.rank.is_of(job, launch)
            and (not ranks or slot.rank.rank in ranks)
            and (attempt is None or slot.rank.attempt <= attempt)
            and (fence == 0 or slot.rank.fence <= fence)
        ]

    def of_attempt(
        self, job: str | None, attempt: int | None, fence: int, launch: str | None = None
    ) -> list[Slot]:
        """Return the slots of a job's last start, also ended ones, if it is this attempt."""
        newest = of_newest_start(
            [slot.rank for slot in self if job and slot.rank.is_of(job, launch)]
        )
        return [
            slot
            for slot in self._slots.values()
            if slot.rank in newest
            and attempt in (None, slot.rank.attempt)
            and (fence == 0 or slot.rank.fence <= fence)
        ]

    def lacks_room(self, rank: ConnectedRank) -> bool:
        """Return whether `assign` would refuse a rank because of other slots' memory."""
        try:
            self._clear_for(rank)
        except SlotError, OSError:
            return False
        known = self._slots.get(rank.key)
        return not (known and known.serves(rank)) and bool(self._why_no_room(rank))

    def _clear_for(self, rank: ConnectedRank) -> None:
        """Free what a rank replaces, except the copies that it may resume from.

        Raises:
            SlotError: a later attempt has the slot.
        """
        for slot in self:
            same_slot = (slot.rank.job, slot.rank.slot) == (rank.job, rank.slot)
            if (
                (slot.ended or slot.is_of_process(rank))
                and same_slot
                and slot.rank.job_id != rank.job_id
                and slot.rank.tenant == rank.tenant
            ):
                self.drop(slot)  # of an earlier submission, or stored without an id
        known = self._slots.get(rank.key)
        if known is None or known.is_of_process(rank):
            return
        # Attempts may count from 1 again, so the start of the processes decides as well.
        if known.rank.attempt > rank.attempt and known.rank.start_ticks >= rank.start_ticks:
            raise SlotError(f"attempt {known.rank.attempt} holds slot {rank.slot} already")
        if not known.has_copies_for(rank):
            self.drop(known)
        elif known.previous_bytes and known.rank.copy_bytes:
            known.release_own()

    def _find_or_create(self, rank: ConnectedRank) -> Slot:
        self._clear_for(rank)
        known = self._slots.get(rank.key)
        if known is not None and known.serves(rank):
            known.update(rank)
            return known
        if known is not None and known.rank.copy_bytes and not known.has_copies_for(rank):
            self.drop(known)  # the rank has outgrown it
            known = None
        # The last attempt's copies may be the only ones, so they never make room for new ones.
        if why := self._why_no_room(rank):
            raise SlotError(why)
        slot = Slot(self._folder, rank, self.removed)
        if known is not None:
            if known.has_copies_for(rank):
                slot.inherit(known)
            self.drop(known)
        try:
            slot.create()
        except OSError:
            slot.remove()
            raise
        self._slots[rank.key] = slot
        return slot

    def free_bytes(self) -> float:
        """Return how much more the node's memory and the folder's file system can both take."""
        space = os.statvfs(self._folder)
        return min(free_bytes(), space.f_bavail * space.f_frsize)

    def size_bytes(self) -> int:
        """Return the memory of all copy areas."""
        return sum(slot.size_bytes for slot in self)

    def _why_no_room(self, rank: ConnectedRank) -> str:
        """Return which limit a new slot would exceed; empty: none."""
        self.removed.free()
        kept = self.removed.sizes(rank.tenant)
        others = [slot for slot in self if slot.rank.key != rank.key]
        own = len(kept) + sum(slot.rank.tenant == rank.tenant for slot in others)
        if own >= SLOTS_MAX - len(others):
            return f"{len(others)} slots are in use on this node, {own} of them by this user"
        if not rank.copy_bytes:
            return ""
        size = area.area_bytes(rank.copy_bytes)
        if self._bytes_max and self.size_bytes() + size > self._bytes_max:
            return (
                f"two copies of {rank.copy_bytes} bytes exceed [agent] copies_bytes_max "
                f"({self._bytes_max}, of which {self.size_bytes()} are in use)"
            )
        free = os.statvfs(self._folder)
        taken = sum(slot.size_bytes for slot in self if slot.rank.tenant == rank.tenant)
        allowed = USER_PART * free.f_blocks * free.f_frsize - taken - sum(kept)
        if rank.tenant and size > allowed:
            return (
                f"this user's ranks may keep copies of {max(0, int(allowed / 2))} more bytes"
                f" in {self._folder}"
            )
        asked = size + sum(slot.pending_bytes for slot in self)
        if asked > free.f_bavail * free.f_frsize:
            return f"no room for two copies of {rank.copy_bytes} bytes in {self._folder}"
        # The size of a file system in memory says nothing of what the training has left free.
        # Each rank has its last area open until it gets the new one; older ones take memory too.
        return self._why_over_budget(rank, size, sum(kept[: -max(1, rank.node_ranks)]))

    def _why_over_budget(self, rank: ConnectedRank, size_bytes: int, removed_bytes: int) -> str:
        """Judge a rank with its job's ranks that are still to come, and with their partners."""
        ranks = [slot.rank for slot in self if slot.rank.copy_bytes]
        admitted = [r for r in ranks if (r.job_key, r.attempt) == (rank.job_key, rank.attempt)]
        coming = [rank] * max(1, rank.node_ranks - len(admitted))
        others = [other for other in ranks if other.job_at_partner != rank.job_at_partner]
        areas = list(self._partner_folder.glob("*.copy")) if self._partner_folder else []
        kept = use_of(areas)
        pending = sum(slot.pending_bytes for slot in self)
        use = MemoryUse(self.size_bytes() + kept.size_bytes, pending + kept.pending_bytes)
        claims = (each.claim for each in (*others, *admitted, *coming))
        more_bytes = len(coming) * size_bytes + unused_claims(claims, areas) + removed_bytes
        user = user_share(rank, self._folder, self._partner_folder)
        return why_over_budget(more_bytes, use, free_bytes(), self._budget_bytes, user)

    def _reserve(self, slot: Slot, done: Callable[[Slot | None, str], None]) -> None:
        try:
            slot.reserve()
        except OSError as error:
            slot.has_no_room = True
            copy_bytes = slot.rank.copy_bytes
            done(None, f"no room for two copies of {copy_bytes} bytes: {error.strerror}")
            return
        done(slot, "")

    def _adopt_one(self, meta: Path) -> Slot | None:
        try:
            rank = msgspec.json.decode(meta.read_bytes(), type=ConnectedRank)
            if not rank.pod_tenant and process_start_ticks(rank.pid) == rank.start_ticks:
                found = pod_tenant(rank.pid, rank.uid)  # 0.5.0 has not stored it
                rank = msgspec.structs.replace(rank, pod_tenant=found or "")
            slot = Slot(self._folder, rank, self.removed, meta.stem)
            if rank.boot != self._boot:
                return None
            slot.open(adopted=True)
        except (OSError, ValueError, *UNREADABLE):
            return None
        known = self._slots.get(rank.key)
        return slot if known is None or known.rank.attempt < rank.attempt else None
