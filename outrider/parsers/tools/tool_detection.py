"""Recognise the output of diagnostic tools, alone or several in one captured file.

Sources: the output of nvidia-smi, rocm-smi, npu-smi, dcgmi, rdma-core's tools, nccl-tests and
PyTorch's `collect_env`.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from outrider.parsers.tools.report_fields import (
    DCGM_TABLE_LINE,
    IBSTAT_LINE,
    SMI_TABLE_LINE,
    Field,
    ReportError,
    address,
    smi_table_fields,
)
from outrider.parsers.tools.rocm_smi import RocmReading, read_rocm_smi

#: No line of these tools is longer, except for lists of flags.
_LINE_CHARS_MAX: Final = 400
#: What `mpirun --tag-output` puts before each line.
_MPI_TAG: Final = re.compile(r"^\[\d+,\d+\]<std(?:out|err)>:")


class Tool(NamedTuple):
    """The output of one tool. The patterns are compiled when they are first needed.

    Attributes:
        word, title: a text that the output has, and the pattern of its line.
        lines: the pattern of all its lines, without the blanks and bars at their ends.
        state: the pattern of a line with the `state` of a part, and perhaps its `gpu` or
            `test`. A tool without one only describes its machine.
        healthy: the pattern of a state that needs nothing.
    """

    name: str
    word: str
    title: str
    lines: str = ""
    state: str = ""
    healthy: str = ""


TOOLS: Final = (
    Tool(
        "nvidia-smi",
        "NVIDIA-SMI ",
        r"NVIDIA-SMI \d.*Version",
        SMI_TABLE_LINE.pattern,
        r"\| *[\dA-Fa-f:]{10,14}\.\d +(?:On|Off|N/A) *\| *(?P<state>\S+)",
        r"(?:0|N/A|On|Off)\*?",
    ),
    Tool(
        "npu-smi",
        "| Health",
        r"NPU +Name +\| Health",
        r"npu-smi \d.*|(?:NPU|Chip|\d+) .*\|.*|No running processes found.*",
        r"^(?P<gpu>\d{1,5}) +\S+ +\| (?P<state>[A-Za-z]+) +\|",
        "OK",
    ),
    Tool(
        "dcgmi health",
        "Overall Health",
        r"Overall Health *[|:] ",
        r"Health Monitor Report|.*Overall Health.*",
        r"Overall Health *[|:] (?P<state>\w+)",
        "Healthy",
    ),
    Tool(
        "dcgmi diag",
        "| Result",
        r"^Diagnostic +\| Result",
        DCGM_TABLE_LINE.pattern + r"|Info +\|.*|(?:\| +)?\| (?!.*(?:Fail|Warn|Error)).*",
        r"(?:^(?P<test>[\w /-]+?) +)?\| (?P<state>Pass|Fail|Warn)\b",
        "Pass",
    ),
    Tool(
        "ibstat", "CA '", r"CA '[\w.-]+'$", IBSTAT_LINE.pattern, r"^State: (?P<state>\w+)", "Active"
    ),
    Tool(
        "ibstatus",
        "Infiniband device '",
        r"port \d+ status:",
        r"Infiniband device .*|(?:default gid|\w+ lid|(?:phys )?state|rate|link_layer):.*",
        r"^state:\s+\d: (?P<state>\w+)",
        "ACTIVE",
    ),
    Tool(
        "ibv_devinfo",
        "hca_id:",
        r"^hca_id:\s",
        r"(?:transport|port|state|[a-z]+_[a-z_]+):\s+\S+(?: \(\d+\))?",
        r"^state:\s+PORT_(?P<state>\w+)",
        "ACTIVE",
    ),
    Tool(
        "ibdev2netdev",
        " ==> ",
        r"port \d+ ==> ",
        r"\w+ port \d+ ==> .*",
        r"==> \S+ \((?P<state>\w+)\)",
        "Up",
    ),
    Tool(
        "nvidia-smi nvlink",
        "Link 0: ",
        r"^Link 0: (?:[\d.]+ GB/s|<inactive>)",
        r"Link \d+: .*",
        r"^Link \d+: (?P<state>.*)",
        r"[1-9][\d.]* GB/s",
    ),
    Tool(
        "nccl-tests",
        "Out of bounds values",
        r"^# Out of bounds values",
        r"#.*|\d+ +\d+ +\w+ +[\w ./+-]+|NCCL version \S+|.* NCCL INFO .*",
        r"^# Out of bounds values +: (?P<state>.*)",
        "0 OK",
    ),
    Tool("nvidia-smi -L", "(UUID: GPU-", r"^GPU \d+: ", r"(?:GPU \d+:|MIG) .*\(UUID: .*"),
    Tool(
        "nvidia-smi topo",
        "CPU Affinity",
        r"GPU0\s.*CPU Affinity",
        r"(?:GPU|NIC|mlx\d_)\d+[\s:].*|(?:NIC )?Legend:|[A-Z#]{1,4} += (?:Self|Connection).*",
    ),
    Tool(
        "nvcc",
        "Cuda compiler driver",
        r"^nvcc: NVIDIA",
        r"(?:nvcc: NVIDIA|Copyright|Built on|Cuda compilation tools|Build cuda_).*",
    ),
    Tool("dcgmi discovery", "| Device Information", r"^GPU ID +\| Device Information"),
    Tool("nvidia-smi --query-gpu", " [MiB]", r"^[\w.]+(?: \[\S+\])?, .*memory\.\w+ \[MiB\]"),
    Tool("rocm-smi", "ROCm System Management Interface", r"^=+ *ROCm System"),
    Tool("rocm-smi --json", '"card', r'^(?:\{ *)?"card\d+": *\{'),
    Tool("rocm-smi --csv", "device,", r"^device,.*(?:\(Sensor \w+\)|GPU use \(%\)|VRAM Total)"),
    Tool("amd-smi", "AMD-SMI ", r"^AMD-SMI +\d"),
    Tool("rocminfo", "HSA System Attributes", r"^HSA System Attributes"),
    Tool("hl-smi", "HL-SMI Version", r"^HL-SMI Version"),
    Tool("collect_env", "Is debug build", r"^Is debug build *: "),
    Tool("ds_report", "extension op report", r"^DeepSpeed C\+\+"),
    Tool("deviceQuery", "CUDA Device Query", r"^CUDA Device Query \("),
    Tool("lscpu", "CPU op-mode(s):", r"^CPU op-mode"),
    Tool("lspci", " controller", r"^[\da-f:]{5,10}\.[0-7] [\w -]+ controller"),
)
#: A border, a fence of Markdown, an empty prompt, or the command of such a tool.
_BETWEEN: Final = (
    r"[-=+|]*|```\w*|.*[$#]|(?:.*[$#%>!] ?)?(?:sudo )?"
    r"(?:\w+-smi|ib\w+|dcgmi|nvcc|\S+_perf)(?: [\w =,.-]*)?"
)


def tools_in(text: str) -> list[Tool]:
    """Return the tools whose output a text has."""
    return [
        tool
        for tool in TOOLS
        if tool.word in text
        and any(re.search(tool.title, line) for _, line in _lines(text) if tool.word in line)
    ]


def read_tools(text: str) -> Iterator[Field]:
    """Yield the states that tools report, as fields `TOOL state: VALUE` or `TOOL TEST: VALUE`.

    Raises:
        ReportError: after the last field, if the text does not show a healthy machine.
    """
    tools = tools_in(text)
    names = " and ".join(tool.name for tool in tools)
    judged = [tool for tool in tools if tool.state]
    of_amd, amd_lines = read_rocm_smi(text) if "rocm-smi" in names else ([], set[int]())
    if "rocm-smi --json" in names and not amd_lines:
        raise ReportError("is the output of rocm-smi --json, but is cut off or damaged")
    if not judged and not any(reading.name.startswith("Temperature") for reading in of_amd):
        raise ReportError(
            f"is the output of {names}, which describes a machine and does not show its health: "
            "inspect its kernel log (dmesg -x)"
        )
    known = re.compile("|".join([_BETWEEN, *(tool.lines for tool in tools if tool.lines)]))
    yield from smi_table_fields(text)
    for gpu_reading in (reading for reading in of_amd if reading.celsius is not None):
        yield Field(
            f"rocm-smi {gpu_reading.name}: {gpu_reading.celsius} C",
            gpu_reading.line,
            gpu=gpu_reading.gpu,
        )
    rows = text.split("\n")
    caveat = _why_amd_not_healthy(of_amd)
    if "dcgmi diag" in names and not re.search(r"\+-+\+-+\+", text[text.rfind("Pass") :]):
        caveat = "has a table of dcgmi diag that is cut off, or has no test that passed"
    for number, line in _lines(text):
        is_known = number in amd_lines or bool(
            known.fullmatch(line) or known.fullmatch(rows[number - 1][:_LINE_CHARS_MAX].strip())
        )
        for tool in judged:
            if match := re.search(tool.state, line):
                gpu = int(match["gpu"]) if "gpu" in match.groupdict() else None
                test = match.groupdict().get("test")
                name = f"{tool.name.split()[0]} {test}" if test else f"{tool.name} state"
                yield Field(f"{name}: {match['state']}", number, gpu=gpu, pci=address(line))
                is_known &= re.fullmatch(tool.healthy, match["state"]) is not None
        if not (is_known or caveat):
            caveat = f"has the output of {names}, but line {number} is no sign of health: {line!r}"
    if caveat:
        raise ReportError(caveat)


def _why_amd_not_healthy(readings: list[RocmReading]) -> str | None:
    """Return why the values of rocm-smi do not show healthy GPUs; None if they do."""
    if odd := next((reading for reading in readings if reading.has_errors), None):
        message = f"{odd.name}: {odd.value}"[:_LINE_CHARS_MAX]
        return f"has the output of rocm-smi, but line {odd.line} is no sign of health: {message!r}"
    silent = {reading.gpu for reading in readings} - {
        reading.gpu for reading in readings if reading.celsius
    }
    if silent:
        return (
            f"has the output of rocm-smi, but no temperature of GPU {min(silent)}: "
            "inspect the kernel log (dmesg -x)"
        )
    return None


def _lines(text: str) -> Iterator[tuple[int, str]]:
    lines = (_MPI_TAG.sub("", line[:_LINE_CHARS_MAX]) for line in text.split("\n"))
    return enumerate((line.strip("| \t\r") for line in lines), 1)
