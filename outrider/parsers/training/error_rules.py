"""Rules for errors of a training process.

Errors: CUDA, memory, data loaders, exceptions, signals and storage. Sources: CUDA runtime error
strings (cudaGetErrorString), c10 CUDAException, PyTorch's DataLoader, faulthandler, glibc, the
kernel's error strings (errno) and Python's traceback form. Advice lines ("CUDA kernel errors might
be asynchronously reported ..") give no records.
"""

import re
from typing import Final

from outrider.parsers.text.rules import Gates, Groups, gate, gated, rule

#: Exception types and texts that only report that another process failed: never a cause.
_SECONDARY_TYPES: Final = (
    "DistBackendError",
    "DistNetworkError",
    "DistStoreError",
    "DistError",
    "ChildFailedError",
    "SignalException",
    "RendezvousTimeoutError",
    "RendezvousConnectionError",
    "RendezvousClosedError",
    "BrokenPipeError",
    "ConnectionResetError",
    "ConnectionRefusedError",
    "ConnectionAbortedError",
    "EOFError",
    "ProcessExitedException",
    "ProcessRaisedException",
    "ActorDiedError",
    "RayActorError",
    "WorkerCrashedError",
    "CalledProcessError",
)
_SECONDARY_TEXTS: Final = (
    "NCCL error",
    "NCCL Error",
    "ProcessGroup",
    "Watchdog",
    "NCCL communicator was aborted",
    "by peer",
    "gloo/transport",
    "Timed out waiting",
    "TCPStore",
    "Socket Timeout",
    "ncclRemoteError",
    "ncclInternalError",
    "ncclSystemError",
    "Broken pipe",
    "watchdog",
    "monitoredBarrier",
    "wait timeout after",
    "process group",
    "collective operation timeout",
    "DataLoader worker (pid(s)",
    "Caught signal",
    "terminated with the following error",
    "died with <Signals.SIG",
)
#: Errors of `conda activate`, after which a batch script continues.
_CONDA_ERRORS: Final = ("CondaError", "CommandNotFoundError")
#: Types and texts of a program's own mistakes, even if they have words of the two lists above.
_USER_ERROR_TYPES: Final = ("AttributeError", "TypeError", "ValueError", "ImportError", "NameError")
_USER_ERROR_TEXT: Final = re.compile(
    r"not (?:been )?initialized|group twice|(?:not|only) support|invalid (?:usage|argument)"
    r"|Ran out of input|Compressed file|Command '(?!.*python).*non-zero"
    r"|Caught EOFError in DataLoader|not registered, please create|backend constrained"
    r"|CPU backend must be|[Ee]xpect(?:ed)? ProcessGroup|requires an? [\w ]{1,20}process group"
)
_DATA_TEXT: Final = re.compile(
    r"\b(?!data[ -](?:type|parallel))"
    r"(?:data ?(?:set|loader|batch)?|batch|shard|sample|token(?:izer|s)?|jsonl?"
    r"|parquet|tar|webdataset|arrow|record|decode)\b(?!\()",  # not a call or class: `Shard(dim=0)`
    re.IGNORECASE,
)
#: Begins a pattern. Network libraries use the same error numbers as file systems.
_NOT_NETWORK_ERROR: Final = (
    r"^(?!.*\b(?:prov_errno|NET/(?:OFI|IB)|[Ll]ibfabric(?::\d| error:)|EFA internal error:"
    r"|(?<![/.-])(?:fi|ibv|rdma|uc[pt])_\w{1,40}(?:\(| failed))).*?"
)
_STORAGE_TEXT: Final = re.compile(
    _NOT_NETWORK_ERROR
    + r"(?P<errno>No space left on device|Disk quota exceeded|Stale (?:NFS )?file handle"
    r"|Input/output error|Transport endpoint is not connected|Remote I/O error"
    r"|Read-only file system|Cannot send after transport endpoint shutdown"
    r"|Connection timed out(?=: '/)"
    r"|Structure needs cleaning)"
)
_NOT_FINITE: Final = re.compile(
    r"(?:loss|grad|output|returned|logits|norm|tensor|found|detected).{0,60}\b(?:nans?|non-finite)\b"
    r"|\b(?:nans?|non-finite)\b.{0,60}(?:loss|grad|detected|found|encountered)"
    r"|training has diverged|model diverged|nan in summary histogram"
    r"|loss scale (?:already at minimum|reached)",
    re.IGNORECASE,
)
#: Ranks that fail at once print into one line: `KeyErrorKeyError: : 'a''a'`.
REPEATED_TYPE: Final = re.compile(r"\b(?P<type>[A-Z]\w{1,30}?Error)(?P=type)+(?P<colon>: )*")
_AS_REPR: Final = re.compile(r"""^(?:wandb: ERROR Run \w+ errored: )?(\w{1,60}Error)\(["']""")


def as_printed(line: str) -> str:
    """Return an exception that Hydra or a sweep has written with `repr` as Python prints it."""
    return _AS_REPR.sub(r"\1: ", line)


def _classify_exception(groups: Groups) -> Groups | None:
    """Classify an exception: `kind` is user, secondary, storage, data, memory, nan or code."""
    name = groups["type"].rpartition(".")[2]
    message = groups.get("message", "")
    if repeated := REPEATED_TYPE.fullmatch(name):
        name = repeated["type"]
        message = groups["message"] = message.lstrip(": ")
    if name.endswith("Warning") or name in _CONDA_ERRORS or "the metrics agent" in message:
        return None
    if name == "KeyboardInterrupt" or "`Termination signal`" in message:  # Paddle's SIGTERM
        kind = "user"
    elif match := _STORAGE_TEXT.search(message):
        kind = "storage"
        groups["errno"] = match["errno"]
    elif _is_secondary(name, message):
        kind = "secondary"
    elif (
        name.endswith("MemoryError")
        or "Cannot allocate memory" in message
        or "DefaultCPUAllocator" in message
    ):
        kind = "memory"
    elif _NOT_FINITE.search(message):
        kind = "nan"
    else:
        kind = "data" if _DATA_TEXT.search(message) else "code"
    return groups | {"type": name, "kind": kind}


def _is_secondary(name: str, message: str) -> bool:
    """Return whether an exception only reports that another process failed."""
    if name in _USER_ERROR_TYPES or _USER_ERROR_TEXT.search(message):
        return False
    return name in _SECONDARY_TYPES or any(text in message for text in _SECONDARY_TEXTS)


def _stall_seconds(groups: Groups) -> Groups | None:
    """Convert the wait to seconds; drop short waits, which are normal."""
    unit = {"m": 60.0, "ms": 0.001}.get(groups.get("unit", "s"), 1.0)
    seconds = float(groups["seconds"]) * unit
    return groups | {"seconds": str(seconds)} if seconds >= STALL_SECONDS_MIN else None


#: A data loader that delays a step by less than this many seconds had a slow batch.
STALL_SECONDS_MIN: Final = 10.0

#: How the names of other exceptions end. They count only after their module, as Python prints them:
#: `pyarrow.lib.ArrowInvalid`.
_OTHER_ENDINGS: Final = (
    "Failed",
    "Failure",
    "Invalid",
    "Unsupported",
    "OutOfResources",
    "Exceeded",
)
#: Exceptions whose names have no usual ending.
_OTHER_NAMES: Final = ("zlib.error", "cv2.error", "struct.error", "bdb.BdbQuit", "_queue.Empty")
#: An exception's name is at the start of the message: at the start of the line, or after a prefix
#: in brackets, a time, a level or a colon; or after a log stream, a syslog header, a file or a line
#: number. `torchrun --tee` and `mpirun --tag-output` put no blank after their tags. A paste may be
#: indented, but an indented name without a message is source code. It may also follow
#: an unfinished line (`Loading...`), a paste's punctuation, or SageMaker's `ErrorMessage`.
_EXCEPTION: Final = (
    r"(?:^(?:E +)?|^\s{1,16}(?=[\w.]{1,200}: \S)|[\]>|)*`] ?|[\]>]:|[\d:] "
    r'|\.\.\.|&nbsp; ?|[\uff1a\u3010\u201c]|\ufffd |ErrorMessage "'
    r"|\b(?:ERROR|CRITICAL|FATAL|error):? ?"
    r"|\braise \w{1,40}\((?=\w{1,40}Error: )"  # another rank has printed into a traceback
    r"|\b(?:ERROR|CRITICAL|FATAL) - |\bUn(?:caught|handled) (?:[Ee]xception )?"
    r"|:[\d.]{2,12}Z (?:[\w.-]{1,99}/\S{1,200} )?|\d - - |\d\t"
    r"|^(?:[\w./-]{1,200}\.(?:log|out|err|txt):)?(?:\d{1,9}:)?)"
    r"(?P<type>(?:[A-Za-z_]\w{0,60}\.){0,6}(?:[A-Z_]\w{0,60}(?:Error|Exception|Interrupt)"
    r"|StopIteration|(?:Exception|NVMLError_\w{1,40})(?=: )|(?<=[a-z\d]\.)Error(?=: )"
    rf"|{'|'.join(map(re.escape, _OTHER_NAMES))}"
    rf"|(?<=\.)(?:[A-Z]\w{{0,60}})?(?:{'|'.join(_OTHER_ENDINGS)})(?=: )))"
    r"(?:(?: \(see above for traceback\))?: ?(?P<message>.{0,500})|\s*$)"
)
#: The search for the words costs most, so it begins only if the line has a time at all.
_WAITED: Final = (
    r"\A(?=.*?\d ?[ms]).*?(?:not ready|blocked|stall\w{0,3}|wait\w{0,3}|starv\w{1,4}|empty"
    r"|timed? ?out|timeout|no (?:data|batch|sample)|took|stuck|hung|slow)\b.{0,80}?\b"
    r"(?P<seconds>\d{1,6}(?:\.\d{1,6})?) ?(?P<unit>ms|m(?=in|\b)|s(?=ec|\b))"
)

CUDA_GATES: Final[Gates] = (
    # First, because an allocation that meets a broken GPU is reported as a lack of memory.
    gated("cuda_error", "_UNCORRECTABLE", r"(?P<error>CUDA_ERROR_(?:ECC|NVLINK)_UNCORRECTABLE)"),
    gate("destroyed cuda before watchdog", rule("ignored_exception", "terminating watchdog")),
    gate("RESOURCE_EXHAUSTED", rule("cuda_oom", "ut of memory"), rule("cuda_oom", "allocate")),
    gate("esource exhausted", rule("cuda_oom", "exhausted: O")),
    gated("cuda_oom", "OOM when allocating"),
    gated("cuda_oom", "_STATUS_ALLOC_FAILED"),
    gated("cuda_oom", "Failed to CUDA calloc"),
    gate("memory error on GPU", rule("cuda_oom", "Out of memory error on GPU")),  # Paddle
    gate(
        "out of memory",
        rule(
            "cuda_oom",
            "CUDA",
            r"CUDA (?:out of memory|error: out of memory)(?:\. Tried to allocate "
            r"(?P<tried>[\d.]{1,12} \w{1,6})[. (]{1,3}GPU (?P<gpu>\d{1,3}))?",
        ),
        rule("cuda_oom", "cudaErrorMemoryAllocation"),
        rule("cuda_oom", "OutOfMemoryError"),
        rule("cuda_oom", "cuda", r"cuda (?:runtime error|failed)"),
        rule("cuda_oom", "CUDA", r"CUDA.{0,60}(?:: |, | ')out of memory"),
        rule("cuda_oom", "cuda", r"(?:cudaMalloc|cudaSuccess \().{0,40} out of memory"),
        rule("cuda_oom", "HIP out of memory"),
        rule("cuda_oom", "GPUassert: out of memory"),
        rule("cuda_oom", "Cuda failure", r"Cuda failure (?:\d{1,4} )?'out of memory'"),
    ),
    gate(
        "OutOfMemoryError",
        rule("cuda_oom", "OutOfMemoryError", r"OutOfMemoryError: CUDA|OutOfMemoryError: HIP"),
        rule("cuda_oom", "cupy.cuda.memory.OutOfMemoryError: "),
    ),
    gated(
        "cuda_error",
        "CUDA error",
        r"CUDA error(?: \d{1,4}(?: (?:in file|at) \S{1,300}(?: line \d{1,7})?)?)?: "
        r"(?!out of memory)(?P<error>[^\n]{3,160})",
    ),
    gated(
        "cuda_error",
        "cuda runtime error (",
        r"cuda runtime error \(\d{1,4}\) ?: (?P<error>[^\n]{3,160}?)(?: at |$)",
    ),
    gate(
        "CUDA_ERROR_",
        rule("cuda_oom", "CUDA_ERROR_OUT_OF_MEMORY"),
        rule("cuda_error", "CUDA_ERROR_", r"(?P<error>CUDA_ERROR_[A-Z_]{3,60}(?:: [^\n]{3,100})?)"),
    ),
    gated("cuda_error", "Cuda failure", r"Cuda failure (?:\d{1,4} )?'(?P<error>[^']{1,160})'"),
    gated(
        "cuda_error",
        "CUDNN_STATUS_",
        r"(?P<error>CUDNN_STATUS_(?:EXECUTION_FAILED|INTERNAL_ERROR|MAPPING_ERROR)\w{0,40})",
    ),
    gated(
        "cuda_error",
        "CUDA driver ",
        r"(?P<error>CUDA driver (?:initialization failed|error|version is insufficient)"
        r"[^\n]{0,80})",
    ),
    gated("cuda_error", "CUDA-capable device", r"(?P<error>[Nn]o CUDA-capable device is detected)"),
    gated("cuda_error", "Found no NVIDIA driver", r"(?P<error>no NVIDIA driver)"),
    gated("cuda_error", "No CUDA GPUs", r"(?P<error>No CUDA GPUs are available)"),
    gated(
        "cuda_error",
        "CUBLAS_STATUS_",
        r"(?P<error>CUBLAS_STATUS_(?:EXECUTION_FAILED|INTERNAL_ERROR|NOT_INITIALIZED))",
    ),
    gated(
        "cuda_error",
        "cudaError",
        r"(?P<error>cudaError(?:ECC\w{0,20}|Illegal\w{0,20}|LaunchFailure"
        r"|Assert|LaunchTimeout|NvlinkUncorrectable|\w{0,20}Nvlink\w{0,20}"
        r"|DevicesUnavailable|NoDevice|HardwareStackError|ContainedError|SystemNotReady))",
    ),
    # Other libraries put their own words before CUDA's.
    *(
        gated("cuda_error", text, f"(?P<error>{text})")
        for text in (
            "uncorrectable ECC error encountered",
            "uncorrectable NVLink error detected",
            "Invalid access of peer GPU memory",
            "illegal memory access was encountered",
            "device-side assert triggered",
            "hardware stack error",
            "unspecified launch failure",
            "CUDA unknown error",
            "illegal instruction was encountered",
            "launch timed out and was terminated",
            "devices are busy or unavailable",
            "is/are busy or unavailable",
            "too many resources requested for launch",
            "invalid configuration argument",
        )
    ),
    # Triton, Darknet and Transformer Engine, Caffe, Paddle, nccl-tests, CNTK, ONNX Runtime,
    # FlashAttention, vLLM, MXNet, Thrust, and the macro `gpuErrchk` that many programs have copied.
    *(
        gated("cuda_error", text, before + r"(?P<error>[a-zA-Z][^\n']{3,160})")
        for text, before in (
            ("Error [CUDA]: ", r"Error \[CUDA\]: (?!out of memory)"),
            ("CUDA Error: ", r"CUDA Error: (?!out of memory|no error)"),
            ("== cudaSuccess (", r"vs\. 0\)[ :]{1,4}(?!out of memory|driver shutting)"),
            ("failed to synchronize: ", r"synchronize: (?=misaligned address|invalid program)"),
            ("GPUassert: ", r"GPUassert: (?!out of memory)"),
            ("CUDA error (", r"CUDA error \(\S{1,300}\): (?!out of memory)"),
            ("Cuda error ", r"Cuda error \S{1,300} '(?!out of memory)"),
            ("cudaSuccess: CUDA: ", r"CUDA: (?!out of memory)"),
            ("CUDA error(", r"CUDA error\(\d{1,4}\), (?!out of memory)"),
            ("CUDA failure ", r"CUDA failure (?:\S{1,80} '|\d{1,4}: )(?!out of memory)"),
        )
    ),
    gated(
        "device_assert",
        "Assertion `",
        r"(?:block: \[[\d,]{1,30}\], thread: \[[\d,]{1,30}\] )?Assertion `"
        r"(?P<message>[^`]{1,200}?)` failed",
    ),
)

_LOADER: Final[Gates] = (
    gate(
        "DataLoader",
        rule(
            "loader_killed",
            "is killed by signal",
            r"DataLoader worker \(pid (?P<worker_pid>\d{1,9})\) is killed by signal: "
            r"(?P<signal>[\w ]{1,30})",
        ),
        rule(
            "loader_exited",
            "exited unexpectedly",
            r"DataLoader worker \(pid(?:\(s\))? (?P<worker_pid>\d{1,9})",
        ),
        rule(
            "loader_stall",
            "timed out after",
            r"DataLoader timed out after (?P<seconds>\d{1,6}) seconds",
            convert=_stall_seconds,
        ),
    ),
    gate("subprocesses has abruptly died", rule("loader_exited", "abruptly died")),
    gate("BrokenProcessPool", rule("loader_exited", "terminated abruptly")),
    gate("dataloader.py", rule("waiting_frame", "_get_", r", in _(?:try_)?get_(?:data|batch)\b")),
    gate("Pin memory thread", rule("loader_exited", "exited unexpectedly")),
    *(
        gated("loader_stall", word, _WAITED, flags=re.IGNORECASE, convert=_stall_seconds)
        for word in ("oader", "prefetch", "dataset", " batch ", "data fetch", " shard")
    ),
)

_PROCESS: Final[Gates] = (
    gated("segfault", "egmentation fault"),
    gated("segfault", "egfault encountered"),
    gated("bus_error", "Bus error"),
    gated("bus_error", "insufficient shared memory"),
    gate(
        "Fatal Python error",
        rule("abort", "Fatal Python error: Aborted"),  # watchdogs end a process so
        rule("segfault", "Fatal Python error", r"Fatal Python error: (?P<message>.{1,80})"),
    ),
    gated(
        "segfault",
        "corrupted ",
        r"(?:malloc\(\)|free\(\)|double free|corrupted size|corrupted double-linked)",
    ),
    *(
        gated("segfault", text)
        for text in (
            *("(): invalid pointer", "double free or corruption", "*** stack smashing"),
            *("(): invalid next size", "(): invalid chunk size", "(): unaligned tcache chunk"),
            "*** SIGSEGV received at",
        )
    ),
    # The kernel's messages without the kernel's prefix, as a collector or a user copied them.
    gated("host_oom", "Killed process", r"[Oo]ut of memory: Killed process (?P<pid>\d{1,9})"),
    gated("killed", "Killed", r"(?:^|[\s:\]])Killed(?:\s*$|\s+(?:python|torchrun|\S{0,40}train))"),
    gate("file </torch_", rule("bus_error", "unable to ")),
    gate("object </torch_", rule("bus_error", "unable to open shared memory")),
    gate("CPUAllocator", rule("host_oom", "posix_memalign"), rule("host_oom", "memory: you tried")),
    gate("bad_alloc", rule("host_oom", "std::bad_alloc")),
    gated("host_oom", "annot allocate memory", r"allocate memory(?! in static TLS)"),
)

_STORAGE: Final[Gates] = (
    *(
        gated(
            "storage_error",
            word,
            # A limit of namespaces, and a command that a disk lacks, have the same errno.
            _NOT_NETWORK_ERROR
            + r"(?<!namespace: )(?<!identify\) failed: )(?P<errno>"
            + {"file handle": r"Stale (?:NFS )?file handle"}.get(word, re.escape(word))
            + r")",
        )
        for word in (
            "No space left on device",
            "Disk quota exceeded",
            "file handle",
            "Input/output error",
            "Transport endpoint is not connected",
            "Remote I/O error",
            "Read-only file system",
        )
    ),
    gate(
        "inline_container.cc",
        rule("checkpoint_failed", "file write failed"),
        rule("checkpoint_failed", "unexpected pos"),
    ),
    gated("saving_frame", "serialization.py", r'", line \d+, in _?save\b'),
    gated("saving_frame", "state_dict_saver.py", r'", line \d+, in _?save'),
    gated("saving_frame", "save_checkpoint", r'", line \d+, in _?save_checkpoint\b'),
    gated("checkpoint_failed", "PytorchStreamWriter failed"),
    gated("checkpoint_failed", "Error while serializing"),
    gated(
        "checkpoint_failed", "write(): fd ", r"write\(\): fd \d{1,9} failed with (?P<errno>.{3,60})"
    ),
    gate(
        "heckpoint",
        rule(
            "checkpoint_failed",
            "ail",
            r"(?:[Ff]ail(?:ed|ure)? (?:to )?(?:sav\w{1,3}|writ\w{1,3}|upload\w{0,3})"
            r"[^\n]{0,60}checkpoint|checkpoint[^\n]{0,60}(?:sav\w{1,3}|writ\w{1,3}|upload) fail)",
            flags=re.IGNORECASE,
        ),
    ),
)

#: What Python prints between two exceptions of one traceback.
_CHAINED: Final = r"above exception(?:, another exception| was the direct cause)"

_EXCEPTIONS: Final[Gates] = (
    # Lightning raises it for the signal
    gated(
        "signal_received", "SIGTERMException", r"(?:^|exceptions\.)(?P<signal>SIGTERM)Exception\s*$"
    ),
    gated("ignored_traceback", "Exception ignored in"),
    gated("chained_frame", "above exception", _CHAINED),
    # multiprocessing cannot remove its temporary folder on NFS, and continues.
    gate("resource busy: '.nfs", rule("ignored_exception", "resource busy")),
    *(
        gated("exception", text, _EXCEPTION, convert=_classify_exception)
        for text in (
            "Error",
            "StopIteration",
            "Exception",
            *(f"{end}: " for end in _OTHER_ENDINGS),
            *_OTHER_NAMES,
        )
    ),
    # An exception of C++ that nothing caught.
    gated(
        "exception",
        "what():",
        r"what\(\): +(?P<message>.{1,500})",
        convert=lambda groups: _classify_exception(groups | {"type": "a C++ exception"}),
    ),
    gated("exception", "KeyboardInterrupt", _EXCEPTION, convert=_classify_exception),
)

ERROR_GATES: Final[Gates] = _LOADER + _PROCESS + _STORAGE + _EXCEPTIONS
