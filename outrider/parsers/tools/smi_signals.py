"""Convert the fields of `nvidia-smi` into the signals that an agent would have sent of a GPU.

The text and the XML name many fields differently. Sources: nvidia-smi(1), nvsmi_device_v12.dtd.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from outrider.parsers.gpu_fabric import UNKNOWN
from outrider.parsers.tools.report_fields import ATTACHED_GPUS, Field

_NO_VALUE: Final = frozenset({"n/a", "not supported", "deprecated", ""})
_YES: Final = {"yes": 1, "true": 1, "active": 1, "no": 0, "false": 0, "not active": 0}
_ACTIONS: Final = {
    "none": 0,
    "reset": 1,
    "gpu reset": 1,
    "reboot": 2,
    "node reboot": 2,
    "drain p2p": 3,
    "drain and reset": 4,
    "recover imex domain": 5,
}
_WORDS_OF_ERRORS: Final = {"gpu requires reset": "reset_required", "unknown error": "unknown"}
#: Fields that every working GPU can read.
_BASIC: Final = re.compile(
    r"fan_speed|performance_state|product_name|temperature/gpu_(?:current_)?temp$|clocks/"
    r"|\w*power_readings/\w*draw|utilization/gpu"
)
#: Pattern of a path -> the kind of its signal, its key there, and its words; None: a number.
_FIELDS: Final[dict[str, tuple[str, str, Mapping[str, int] | None]]] = {
    r"temperature/gpu_(current_)?temp": ("gpu_state", "temp_c", None),
    r"gpu_recovery_action": ("gpu_state", "recovery_action", _ACTIONS),
    r"ecc_errors/volatile/(\w+_correctable|single_bit/total)": ("ecc", "corrected", None),
    r"ecc_errors/volatile/(\w+_uncorrectable[\w-]*|double_bit/total)": ("ecc", "uncorrected", None),
    r"ecc_errors/.*(sram_threshold_exceeded|unrepairable_memory)": ("row_remap", "worn", _YES),
    r"remapped_rows/\w*failure\w*": ("row_remap", "failed", _YES),
    r"(remapped_rows|retired_pages|ecc_errors)/\w*pending\w*": ("row_remap", "pending", _YES),
    r"remapped_rows/\w*histogram/\w*none": ("row_remap", "full_banks", None),
    r"pci/(replays_since_reset|replay_counter)": ("pcie", "replay", None),
    r"pci/\w+/link_widths?/current\w*": ("pcie", "width", None),
    r"pci/\w+/link_widths?/max\w*": ("pcie", "width_max", None),
    r"(\w+/)?\w*reset_(required|recommended)": ("gpu_state", "error", _YES),
    r"clocks_\w+_reasons/.*(?P<name>[hs]w_thermal|power_brake)_slowdown": ("gpu_state", "", _YES),
    r"clocks_\w+_reasons/(\w*_)?(?P<name>hw_slowdown)": ("gpu_state", "", _YES),
}
_PATTERNS: Final = [
    (re.compile(path), kind, key, words) for path, (kind, key, words) in _FIELDS.items()
]
#: Field below `fabric/` -> its healthy words, and what other words show; `*`: any other.
_FABRIC: Final[dict[str, dict[str, str]]] = {
    "state": {"completed": "", "in progress": "not_registered", "not started": "not_registered"},
    "status": {"success": "", "nvml_success": "", "*": "registration_failed"},
    "health/summary": {
        "healthy": "",
        "unhealthy": "unhealthy",
        "limited capacity": "limited_capacity",
    },
    "health/bandwidth": {"full": "", "degraded": "degraded_bandwidth"},
    "health/route_recovery_in_progress": {"false": "", "true": "route_recovery"},
    "health/route_unhealthy": {"false": "", "true": "route_unhealthy"},
    "health/access_timeout_recovery": {"false": "", "true": "access_timeout_recovery"},
    "health/incorrect_configuration": {"none": "", "*": "incorrect_configuration"},
    "health/partition_assigned": {"true": "", "yes": "", "false": "no_partition"},
    "health/global_fabric_manager_state": {"connected": "", "disconnected": "manager_disconnected"},
}
_MULTI_NODE_NVLINK_MODELS: Final = re.compile(r"\bGB[23]00\b")
_NAME_AND_VALUE: Final = re.compile(r"\b((?:[A-Z][A-Za-z]{1,20} ){1,5}) *: (.{1,40}?)\s*$")
_NUMBER: Final = re.compile(r"\d{1,20}(?!\d)")


@dataclass(slots=True)
class SmiGpu:
    """What a report shows of one GPU.

    Attributes:
        data: kind of signal -> its data.
        notable: the fields that a finding may rest on, by their keys in the data.
        domain: the fields that name its NVLink domain.
        unknown: fields on its health whose values are not known.
        expects_fabric: GPUs of its model usually are in a fabric.
    """

    data: dict[str, dict[str, Any]] = field(default_factory=dict)
    notable: list[tuple[str, Field]] = field(default_factory=list)
    domain: dict[str, str] = field(default_factory=dict)
    unknown: list[Field] = field(default_factory=list)
    expects_fabric: bool = False

    @property
    def clique(self) -> str | None:
        """Its NVLink domain, as an agent names it. A GPU outside a cluster has the nil UUID."""
        cluster = self.domain.get("clusteruuid", "")
        return f"{cluster}.{self.domain.get('cliqueid', 0)}" if cluster.strip("0-") else None

    def add(self, line: Field) -> None:
        """Add one field."""
        path, _, text = line.text.removeprefix("nvidia-smi ").partition(": ")
        value = text.lower().strip("[] ")
        if value == "gpu is lost":
            self._set("kernel", "event", "gpu_lost", line)
        elif value == "gpu requires reset" or (
            value in ("unknown error", "err!") and _BASIC.match(path)
        ):
            self._set("gpu_state", "error", _WORDS_OF_ERRORS.get(value, "unknown"), line)
        elif value in _NO_VALUE:
            self.unknown += [line] * (path == "fabric/state" and self.expects_fabric)
        elif path == "product_name":
            self.expects_fabric = _MULTI_NODE_NVLINK_MODELS.search(text) is not None
        elif (name := path.lower()) in ("fabric/clusteruuid", "fabric/cliqueid"):
            self.domain[name.removeprefix("fabric/")] = value.split()[0]
        elif (
            words := _FABRIC.get(path.removeprefix("fabric/"))
            if path.startswith("fabric/")
            else None
        ):
            self._append("fabric", words.get(value, words.get("*", UNKNOWN)), line)
        else:
            self._add_value(path, value, line)

    def _add_value(self, path: str, value: str, line: Field) -> None:
        for pattern, kind, key, words in _PATTERNS:  # noqa: B007 - used below
            if match := pattern.fullmatch(path):
                break
        else:
            return
        digits = _NUMBER.match(value)
        number = words.get(value) if words else int(digits[0]) if digits else None
        if number is None:
            self.unknown.append(line)
        elif not key:
            self._append("throttle", match["name"] * number, line)
        elif key != "error":
            self._set(
                kind, key, self.data.get(kind, {}).get(key, 0) + number, line if number else None
            )
        elif number:
            self._set(kind, key, "reset_required", line)

    def _set(self, kind: str, key: str, value: object, line: Field | None) -> None:
        self.data.setdefault(kind, {})[key] = value
        if line is not None:
            self.notable.append((key, line))

    def _append(self, key: str, name: str, line: Field) -> None:
        names = self.data.setdefault("gpu_state", {}).setdefault(key, [])
        if name:
            names.append(name)
            self.notable.append((key, line))


def quoted_field(text: str, usual: str) -> str:
    """Return the field that a line shows without its headings, which are those of a `usual` one."""
    if own := _NAME_AND_VALUE.search(text):
        name = "_".join(own[1].lower().split())
        named = f"nvidia-smi {usual[: usual.rfind('/') + 1]}{name}: {own[2]}"
        gpu = SmiGpu()
        gpu.add(Field(named, 0))
        if gpu.notable and not gpu.unknown:
            return named
    return f"nvidia-smi {usual}"


def attached_gpus(line: Field) -> int | None:
    """Return the number of the driver's GPUs, if a field gives it."""
    count = line.text.removeprefix(ATTACHED_GPUS)
    return int(count) if count.isdecimal() and len(count) < 6 else None


def smi_gpus(fields: Iterable[Field]) -> dict[tuple[int, str], SmiGpu]:
    """Return the GPUs among the fields of one machine, by their report's line and their address."""
    gpus: dict[tuple[int, str], SmiGpu] = {}
    for line in fields:
        if line.pci is not None and line.text.startswith("nvidia-smi "):
            gpus.setdefault((line.title_line, line.pci), SmiGpu()).add(line)
    return gpus
