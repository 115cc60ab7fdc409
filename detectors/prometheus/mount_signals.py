"""Convert the series of a node's file systems into the signals that its agent would have sent."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from detectors.prometheus.channels import MeasureChannel
from detectors.prometheus.exporter_gaps import HOLE_SECONDS
from detectors.prometheus.measures import FULL_SHARE
from detectors.prometheus.part_gaps import PartGaps
from detectors.prometheus.tracks import SampledSignal, Track
from outrider.parsers.hardware_states import TIMED_OUT, MountState, mount_outcome, mount_state
from outrider.signals import STORE, Signal, SignalData

#: File systems that cannot be written, for exporters without `node_filesystem_readonly`.
_IMAGE_TYPES: Final = frozenset({"erofs", "cramfs", "romfs", "udf"})
#: Beginnings of the types of file systems that have a server.
_REMOTE_TYPES: Final = (
    *("nfs", "lustre", "gpfs", "beegfs", "ceph", "cifs", "smb", "wekafs", "panfs", "virtiofs"),
    *("fuse.ceph", "fuse.glusterfs", "fuse.daos", "fuse.juicefs"),
)
_SPACE_MEASURES: Final = frozenset({"disk_free", "disk_free_ratio", "inodes_free"})
_SIZE_OF: Final = {"disk_free": "disk_size", "inodes_free": "inodes"}
_FULL: Final = mount_outcome("space", "ENOSPC")
_NO_ANSWER: Final = "does not answer"


@dataclass(slots=True)
class Mount:
    """One file system of a node.

    Attributes:
        fstype: empty: its series have none.
        tracks: those of `statfs_error` are one for each error.
    """

    node: str
    path: str
    fstype: str
    tracks: list[Track] = field(default_factory=list)
    #: Measure -> whether it is bad; for `disk_readonly` only once it was writable.
    _is_bad: dict[str, bool] = field(default_factory=dict)
    _has_answered: bool = False

    def read(
        self, scrapes: Sequence[float], gaps: PartGaps, *, is_partial: bool
    ) -> Iterator[SampledSignal]:
        """Yield when it becomes full, read-only or silent, and when that ends.

        Args:
            scrapes: the times at which the exporter listed any file system, in order.
            gaps: learns when the exporter cannot read it.
        """
        yield from self._answers(gaps)
        by_measure = {track.channel.measure: track for track in self.tracks}
        if flag := by_measure.get("disk_readonly"):
            # An image has no free space by design, and what was never writable cannot fill up.
            was_writable = "disk_readonly" in self._is_bad or any(x == 0 for _, x in flag.points)
        else:
            was_writable = not is_partial
        can_fill = was_writable and self.fstype not in _IMAGE_TYPES
        for measure, track in by_measure.items():
            if can_fill or measure not in _SPACE_MEASURES:
                yield from self._states(track, by_measure.get(_SIZE_OF.get(measure, "")))
        last_t = max(track.read_t for track in self.tracks)
        if not is_partial and scrapes and scrapes[-1] - last_t > HOLE_SECONDS:
            yield from self._unmounted(next(t for t in scrapes if t > last_t), gaps)

    def _answers(self, gaps: PartGaps) -> Iterator[SampledSignal]:
        """Judge node_exporter's `statfs` calls. Only newer versions name the error.

        One that has always failed for an unknown reason may only lack permission.
        """
        calls = {
            t: (value, track)
            for track in self.tracks
            if track.channel.measure == "statfs_error"
            for t, value in track.points
            if value is not None
        }
        judged = []
        for t, (value, track) in sorted(calls.items()):
            self._has_answered = self._has_answered or not value
            error = (track.channel.part or TIMED_OUT) if value else ""
            is_known = self._has_answered or bool(track.channel.part)
            if is_known and mount_state(error) is not MountState.WRONG_PATH:
                judged.append(t)
                outcome = mount_outcome("statfs", error)
                yield from self._report(track, t, value, bool(error), _NO_ANSWER, outcome)
        if self._has_answered or self.fstype.startswith(_REMOTE_TYPES):
            gaps.add(self._part, "disks", judged, sorted(calls), "statfs fails", is_required=True)

    @property
    def _part(self) -> str:
        return f"the mount {self.path}"

    def _states(self, track: Track, size: Track | None) -> Iterator[SampledSignal]:
        measure = track.channel.measure
        for t, value in track.points:
            if value is None:
                continue
            total = size.sample_at(t)[1] if size else None
            if measure == "disk_free_ratio" or total:
                is_full = value < FULL_SHARE * (total or 1.0)
                yield from self._report(track, t, value, is_full, "is full", _FULL)
            elif measure == "storage_ok":
                outcome = mount_outcome("probe", TIMED_OUT)
                yield from self._report(track, t, value, value == 0, _NO_ANSWER, outcome)
            elif measure == "disk_readonly" and (value == 0 or measure in self._is_bad):
                data = {"ok": False, "error": "read_only", "gone": True, "disk": self.path}
                yield from self._report(track, t, value, value > 0, "went read-only", data)

    def _report(
        self, track: Track, t: float, value: float, is_bad: bool, words: str, data: SignalData
    ) -> Iterator[SampledSignal]:
        """Yield a signal if a measure has changed. `words` and `data` describe the bad state."""
        was_bad = self._is_bad.get(track.channel.measure, False)
        self._is_bad[track.channel.measure] = is_bad
        if is_bad != was_bad:
            data = data if is_bad else data | {"ok": True, "error": None, "gone": None}
            text = f"{self.path} {words}" if is_bad else None
            yield self._sampled(track.channel, t, data, text, track.quote(value))

    def _unmounted(self, t: float, gaps: PartGaps) -> Iterator[SampledSignal]:
        """End the hang of a mount that is no longer listed."""
        gaps.forget(self._part, t)
        self._has_answered = False
        if self._is_bad.pop("statfs_error", False):
            channel = next(x.channel for x in self.tracks if x.channel.measure == "statfs_error")
            evidence = f"{self.path} is no longer mounted"
            yield self._sampled(channel, t, mount_outcome("statfs", ""), None, evidence)

    def _sampled(
        self, channel: MeasureChannel, t: float, data: SignalData, text: str | None, evidence: str
    ) -> SampledSignal:
        signal = Signal(
            t=t, kind="storage", node=self.node, mount=self.path, data=data, text=text, source=STORE
        )
        level = (self.path, channel.measure)
        return SampledSignal(signal, evidence, level, lasts=not data["ok"], channel=channel)
