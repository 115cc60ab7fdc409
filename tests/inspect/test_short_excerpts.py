"""The one or two lines that people paste get an answer, without `--kind` and without a context."""

import json
from itertools import permutations
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from inspect_cases import steps

from detectors.inspect.command import inspect

WARN = "n1:71:90 [0] init.cc:12 NCCL WARN "
KERNEL = "[9000.500000] "
TIME_LIMIT = "error: *** JOB 7 ON n1 CANCELLED AT 2026-01-02T03:04:05 DUE TO TIME LIMIT ***"
EXIT = "srun: error: n1: task 0: Exited with exit code 1"

EXCERPTS = {
    "job.app_error": [
        WARN + "Duplicate GPU detected : rank 1 and rank 5 both on CUDA device 7000",
        "fit.py: error: unrecognized arguments: --rate",
        "python3: can't open file 'fit.py': [Errno 2] No such file or directory",
        "There are not enough slots available in the system to satisfy the 64",
        "F0102 03:04:05.6 7 layer.cc:8] Check failed: rows > 0",
        "RuntimeError: CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate`",
        "ValueError: cannot convert float NaN to integer",
        "RuntimeError: CUDA error: initialization error",
        "RuntimeError: CUDA error: hardware stack error",
        "RuntimeError: Default process group has not been initialized",
        "RuntimeError: NCCL Error 4: invalid argument",
        "assert: an illegal memory access was encountered\nsum: 0",
        "EOFError: Ran out of input",
        "CUDA error 3 in file a.cpp line 9: initialization error",
        "infiniband efa_0: Failed to register mr [-12]\n" + EXIT,
        "amdgpu 0000:46:00.0: amdgpu: [gfxhub0] no-retry page fault (src_id:0)\n" + EXIT,
        "ConnectionError: HTTPSConnectionPool(host='a'): [Errno 110] Connection timed out",
        '[rank0]:     raise Stop("loss is NaN")\n[rank0]: NameError: Stop',
        "Exception ignored in: <f>\nOSError: closed\nKeyError: 'labels'",
    ],
    "job.start_failed": [
        "[c10d] The server socket has failed to listen on any local network address.",
        "DistStoreError: Timed out after 61 seconds waiting for clients. 7/8 clients joined.",
        "[c10d] The client socket has timed out after 60s while trying to connect to (n1, 29400).",
        "RuntimeError: Gloo connectFullMesh failed with timed out connecting",
        "NCCL INFO socketPollConnect: connect returned No route to host, retrying (9/9)",
        WARN + "Call to ibv_create_cq failed",
        '  File "c10d.py", line 3, in init_process_group\nRuntimeError: Connection reset by peer',
        "ncclSystemError: System call failed.\nfailed (exitcode: 1) local_rank: 0 (pid: 5)",
    ],
    "job.oom": [
        "CondaError: Run 'conda init'\nCUDA out of memory",
        "RuntimeError: An operation failed in the TorchScript interpreter.\nCUDA out of memory",
        "TERM_MEMLIMIT: job killed\nExited with exit code 137.",
        "Process 3: rollout 7\nCUDA out of memory",
        "RuntimeError: Caught RuntimeError in DataLoader worker process 0.\n"
        "RuntimeError: DefaultCPUAllocator: not enough memory: you tried to allocate 9 bytes.",
        "[1700000000.123456] [n1:5:0] mm.c:1 UCX  DEBUG a\n" * 9 + "CUDA out of memory",
        "XlaRuntimeError: RESOURCE_EXHAUSTED: Out of memory while trying to allocate 64 bytes.",
        "srun: error: n1: task 3: Out Of Memory",
        "DataLoader worker (pid(s) 12) exited unexpectedly\nsrun: error: n1: task 3: Out Of Memory",
        "RuntimeError: unable to write to file </torch_1_2>",
        WARN + "Call to posix_fallocate failed : No space left on device",
    ],
    "job.hang": [
        "[Rank 2] Watchdog caught collective operation timeout: WorkNCCL(OpType=ALLGATHER, "
        "Timeout(ms)=60000) ran for 60100 milliseconds before timing out.",
        "[Rank 2] Watchdog caught collective operation timeout: WorkNC",
    ],
    "job.desync": ["[enforce fail at pair.cc:1] op.preamble.length <= op.nbytes. 16 vs 8"],
    "job.loss_nan": [
        "RuntimeError: Function 'MulBackward0' returned nan values in its 1th output.",
        "Epoch 3:  10%|#    | 9/90 [00:03<00:30, train_loss=nan]",
    ],
    "job.rank_exit": [
        "failed (exitcode: -9) local_rank: 2",
        WARN + "NET/IB : Got completion from peer 10.0.0.2<4000> with error 5, opcode 0, len 0",
        "Exception: the vocabulary has no padding",
        "ProcessExitedException: process 3 terminated with signal SIGKILL",
        "RuntimeError: [gloo/pair.cc:1] Connection closed by peer [10.0.0.2]:4000\n" * 3,
        "RuntimeError: [gloo/transport/tcp/pair.cc:1] Connection closed by peer [10.0.0.2]:4000",
    ],
    "job.snapshot_failed": [
        '  File "torch/serialization.py", line 9, in save\nRuntimeError: File a.pt cannot be opened'
    ],
    "job.planned_stop": [TIME_LIMIT, "Sending process 7 closing signal SIGINT"],
    "link.errors": [
        WARN + "NET/IB : Got completion with error 12, opcode 1, len 8, vendor err 129",
        "[n1:71] ib_mlx5_log.c:1 Transport retry count exceeded on mlx5_2:1/IB",
    ],
    "gpu.nvlink": [
        "RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution",
        KERNEL + "nvidia-nvswitch0: SXid (PCI:0000:07:00.0): 20034, Severity 1 Engine instance 3",
    ],
    "gpu.fallen_off_bus": [
        "XidCriticalError: Xid=79 on Device=GPU-00000000-1111; marking device",
        "Unable to determine the device handle for GPU2: 0000:3B:00.0: Unknown Error",
    ],
    "gpu.missing": [
        "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver.",
        KERNEL + "NVRM: The NVIDIA probe routine was not called for 8 device(s).",
    ],
    "gpu.gsp_hang": [KERNEL + "NVRM: _kgspLogXid119: ****** GSP Timeout ******"],
    "gpu.row_remap_failed": ["        Remapping Failure Occurred        : Yes"],
    "gpu.thermal": ["        HW Thermal Slowdown           : Active"],
    "node.fabric": ["    Fabric\n        State             : In Progress"],
    "node.driver_mismatch": ["nvidia-modeset: Version mismatch: nvidia.ko(1.2) nvidia-modeset.ko"],
    "node.lost": ["salloc: error: Node failure on n4"],
    "node.limit": [KERNEL + "neighbour: ndisc_cache: neighbor table overflow!"],
    "node.memory": [
        KERNEL + "mce: [Hardware Error]: Machine check events logged",
        " kernel:[Hardware Error]: CPU:1 MC17_STATUS[-|UE|MiscV|AddrV]: 0xbc00000000000000",
    ],
    "node.pcie": [KERNEL + "nvme 0000:21:00.0: AER: can't recover (no error_detected callback)"],
    "nic.down": [
        KERNEL + "e1000e: eno1 NIC Link is Down",
        KERNEL + "igb 0000:21:00.0 eno1: igb: eno1 NIC Link is Down",
        KERNEL + "bond1: link status definitely down for interface eno1, disabling it",
        KERNEL + "ice 0000:21:00.0: probe with driver ice failed with error -5",
        "Port 1:\n  State: Down\n  Physical state: Polling",
    ],
    "nic.degraded": [KERNEL + "ixgbe 0000:21:00.0 eno1: Detected Tx Unit Hang"],
    "storage.errors": ["md7 : active raid1 nvme0n1[1] nvme1n1[0](F)"],
    "storage.full": ["Warning Evicted kubelet Pod ephemeral local storage usage exceeds the total"],
    "storage.hang": [
        KERNEL + "LustreError: 11-0: fs-OST0001-osc-f: operation ost_write to node 10.0.0.9@tcp "
        "failed: rc = -107"
    ],
}
#: What looks like one of the above, and needs no operator.
HARMLESS = [
    "".join(f"step:{step} loss:{3 - step / 9} lr:{0.001 / step**2:.3f}\n" for step in range(1, 20)),
    "".join(f"step {step} loss {0.97**step * (1 + step % 2 / 9):.6f}\n" for step in range(300)),
    "Traceback (most recent call last):\nOSError: Device or resource busy: '.nfs0002'",
    "[W1 TCPStore.cpp:1] sendBytes failed\nW1 node 'n2' has failed to shutdown the rendezvous",
    f"Start of NVIDIA bug report log file.{chr(10) * 60}[    0.000000] Linux version 6.1.0",
    "will requeue on NODE_FAIL or OUT_OF_MEMORY",
    "best loss: nan",
    "[W socket.cpp:6] [c10d] IPv6 addresses (gai error: -2 - Name or service not known).",
    f"{WARN}Unable to open device mlx5_0\nn1:71:90 [0] NCCL INFO comm 0x7 - Init COMPLETE",
    "fatal: not a git repository",
    "To avoid OOM, reduce the batch size",
    f"FATAL: the cache is out of memory\n{steps(1, 3)}",
    "Jul 25 23:23:13 n1 ftpd[2]: error: Transport endpoint is not connected\n" * 300,
    "[1.400000] igc 0000:03:00.0: PCIe PTM not supported",
    KERNEL + "blk_update_request: I/O error, dev fd0, sector 0 op 0x0:(READ)",
    KERNEL + "rcu: RCU CPU stall warnings timeout set to 60",
    KERNEL + "libceph: osd3 (1)10.0.0.1:6801 socket closed (con state OPEN)",
    KERNEL + "XFS (dm-3): User initiated shutdown received. Shutting down filesystem",
    KERNEL + "critical target error, dev sda, sector 8 op 0x9:(WRITE_ZEROES) flags 0x0",
    KERNEL + "BTRFS error (device loop3): unrecognized mount option 'x'",
    KERNEL + "ast 0000:02:00.0: Unable to change power state from D3hot to D0, device inaccessible",
    "NCCL INFO socketPollConnect: connect returned Connection refused, retrying (1/34)",
    WARN + "Failed to open libibverbs.so[.1]",
    "(raylet) 0 Workers (tasks / actors) killed due to memory pressure (OOM)",
    "        HW Thermal Slowdown           : Not Active\n        Pending        : No",
    "        DRAM Uncorrectable            : 0",
    "Nov 12 10:00:00 n1 systemd-networkd[8]: veth1a2b: Lost carrier",
    KERNEL + "serial8250: probe of 0000:00:16.3 failed with error -5",
    KERNEL
    + "LustreError: 11-0: fs-MDT0000-mdc-f: operation ldlm_enqueue to node x failed: rc = -2",
]


def run(tmp_path: Path, text: str, *options: str) -> Result:
    path = tmp_path / "excerpt.log"
    path.write_text(text + "\n")
    return CliRunner().invoke(inspect, [*options, str(path)], standalone_mode=False)


@pytest.mark.parametrize(
    ("fault", "text"), [(fault, text) for fault, texts in EXCERPTS.items() for text in texts]
)
def test_excerpt_names_its_fault(tmp_path: Path, fault: str, text: str) -> None:
    (found,) = map(json.loads, run(tmp_path, text, "--json", "--all").stdout.splitlines())
    assert found["fault"] == fault
    if fault.startswith("job."):
        assert found["culprit"] in ("app", "data", "storage", "none")


@pytest.mark.parametrize("text", HARMLESS, ids=lambda text: text[:60])
def test_harmless_twin_is_not_a_finding(tmp_path: Path, text: str) -> None:
    assert run(tmp_path, text, "--json").stdout == ""


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("=   EXIT CODE: 139", "crashed"),
        ("run.sh: line 3: 71 Floating point exceptionpython fit.py", "SIGFPE"),
        ("ncclCommInitRank failed with error: NCCL error: internal error", "NCCL_DEBUG"),
        ("GPUassert: out of memory a.cu 3", "GPU memory"),
        ("=   EXIT CODE: 9", "SIGKILL"),
        ("=   KILLED BY SIGNAL: 9 (Killed)", "SIGKILL"),
        ("Container rank 2 status failed cmd ['python'] code -9 log log/workerlog.2", "SIGKILL"),
        ("=>> PBS: job killed: mem 200kb exceeded limit 100kb", "memory"),
    ],
)
def test_report_of_a_launcher_or_a_library_is_read(tmp_path: Path, text: str, words: str) -> None:
    assert words in run(tmp_path, text).stdout


@pytest.mark.parametrize(
    "form",
    [
        "GPUassert: {} a.cu 3",
        "CUDA error (launch.h:1): {}",
        "RuntimeError: Failed: Cuda error a.cuh:4 '{}'",
        "mxnet.base.MXNetError: a.h:6: Check failed: e == cudaSuccess: CUDA: {}",
    ],
)
@pytest.mark.parametrize(
    "error",
    [
        "Invalid access of peer GPU memory over nvlink or a hardware error",
        "unspecified launch failure",
        "unknown error",
    ],
)
def test_error_of_cuda_means_the_same_in_any_library(tmp_path: Path, form: str, error: str) -> None:
    of_pytorch = answers(tmp_path, f"RuntimeError: CUDA error: {error}")
    assert answers(tmp_path, form.format(error)) == of_pytorch


@pytest.mark.parametrize(
    "before",
    [
        "Loading weights...",
        "&nbsp; ",
        "\u62a5\u9519\uff1a",
        "\ufffd[36m(Worker pid=7)\ufffd[0m ",
        'ExecuteUserScriptError: ExitCode 1 ErrorMessage "',
    ],
)
def test_exception_is_read_behind_other_text(tmp_path: Path, before: str) -> None:
    assert "No module named" in run(tmp_path, before + "ImportError: No module named 'a'").stdout


@pytest.mark.parametrize("before", ["", "[2026-01-02T03:04:05+08:00]"])
def test_oops_in_a_driver_is_not_called_healthy(tmp_path: Path, before: str) -> None:
    result = run(tmp_path, before + KERNEL + "RIP: 0010:evict_worker+0x10/0x30 [amdgpu]")
    assert "does not know" in str(result.exception)


def test_says_why_a_job_ended_that_did_not_fail(tmp_path: Path) -> None:
    result = run(tmp_path, TIME_LIMIT)
    assert result.return_value == 0
    assert "its time limit was reached" in result.stdout


def test_words_of_the_driver_beside_its_xid_are_one_incident(tmp_path: Path) -> None:
    xid = "NVRM: Xid (PCI:0000:3b:00): 119, Timeout after 6s of waiting for RPC response from GPU0"
    text = f"{EXCERPTS['gpu.gsp_hang'][0]}\n{KERNEL}{xid}"
    (found,) = map(json.loads, run(tmp_path, text, "--json").stdout.splitlines())
    assert (found["response"], found["subject"]["pci"]) == ("restart", "0000:3b:00")


@pytest.mark.parametrize("state", ["Physical state: Disabled", "  DRAM Uncorrectable    : 2"])
def test_state_that_a_job_prints_at_its_start_explains_nothing(tmp_path: Path, state: str) -> None:
    healthy = f"{state}\n{steps(1, 20)}"
    assert run(tmp_path, healthy).return_value == 0
    crashed = run(tmp_path, healthy + "[rank1] Segmentation fault", "--json")
    assert json.loads(crashed.stdout.splitlines()[0])["fault"] == "job.app_error"


FATAL = "F0102 03:04:05.6 7 layer.cc:8] the moon is in the wrong phase"


def test_unknown_end_of_a_long_log_is_quoted_with_its_line_number(tmp_path: Path) -> None:
    result = run(tmp_path, "INFO reading the next file\n" * 30_000 + FATAL)
    assert result.return_value == 1 and "line 30001  F0102" in result.stdout


@pytest.mark.parametrize(
    "text",
    [
        "XID 79 occurred on gpu 2",
        "saving checkpoint to a.pt\nerror: wrote 3 blocks instead of 4",
        KERNEL + "block nvme0n1: no usable path - requeuing I/O",
        KERNEL + " uvm_ioctl+0x10/0x20 [nvidia_uvm]",
        KERNEL + "acme0: fatal condition",
        KERNEL + "NVRM: kflcnDump_IMPL: TRACE: 03 = 0x5c366c0",
        f"{KERNEL}usb: new device\n" * 200 + f"{KERNEL}Sending NMI from CPU 7 to CPUs 9:",
    ],
    ids=lambda text: text[-40:],
)
def test_unknown_failure_is_quoted_and_is_no_success(tmp_path: Path, text: str) -> None:
    result = run(tmp_path, text, "--json")
    assert result.stdout == "" and text[-20:] in str(result.exception)


def test_job_without_a_gpu_drains_no_node(tmp_path: Path) -> None:
    found = json.loads(run(tmp_path, "RuntimeError: No CUDA GPUs are available", "--json").stdout)
    assert (found["fault"], found["culprit"], found["response"]) == ("gpu.missing", "none", "page")


def test_exception_that_python_ignores_needs_no_operator(tmp_path: Path) -> None:
    text = "Exception ignored in: <f>\nTraceback (most recent call last):\nOSError: closed"
    assert "Outcome: running" in run(tmp_path, steps(1, 3) + text).stdout
    assert run(tmp_path, f"{steps(1, 3)}{text}\n{steps(4, 6)}").return_value == 0


@pytest.mark.parametrize("stamp", ["", "2026-01-02 03:04:05 "])
def test_steps_of_other_ranks_do_not_hide_the_cause(tmp_path: Path, stamp: str) -> None:
    for rank, end in enumerate(["ncclRemoteError", "CUDA out of memory", "ncclRemoteError"]):
        (tmp_path / f"rank_{rank}.log").write_text(steps(1, 9) + stamp + end)
    result = CliRunner().invoke(inspect, ["--json", str(tmp_path)], standalone_mode=False)
    (found,) = map(json.loads, result.stdout.splitlines())
    assert (found["fault"], found["subject"], found["state"]) == ("job.oom", {"rank": 1}, "open")


def test_names_the_host_after_a_date_in_brackets(tmp_path: Path) -> None:
    text = "[2026-01-02 03:04:05] n1 kernel: NVRM: Xid (PCI:0000:3b:00): 79"
    assert json.loads(run(tmp_path, text, "--json").stdout)["subject"]["node"] == "n1"


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (
            f"{KERNEL}pcieport 0000:00:01.0: AER: Uncorrected (Fatal) error received: "
            f"0000:02:00.0\n{KERNEL}pcieport 0000:02:00.0: PCIe Bus Error: "
            "severity=Uncorrected (Fatal), type=Transaction Layer",
            "node.pcie",
        ),
        (
            f"{KERNEL}pci 0000:02:00.0: Unable to change power state from D3cold to D0, device "
            "inaccessible",
            "node.pcie",
        ),
        ("OVERFLOW! Rank 0 Skipping step. Attempted loss scale: 1, reducing to 1", "job.loss_nan"),
        ('File "dataloader.py", line 9, in _get_data\nKeyboardInterrupt', "job.dataloader_stall"),
        ("failed (exitcode: -7) local_rank: 0 (pid: 5)", "job.oom"),
        (
            "Received Signals.SIGTERM death signal\nTraceback (most recent call last):",
            "job.planned_stop",
        ),
        ("Barrier timed out. Id: [Init]Wait_for_all_tasks_to_register", "job.start_failed"),
    ],
)
def test_the_rest_of_an_excerpt_decides(tmp_path: Path, text: str, fault: str) -> None:
    lines = run(tmp_path, text, "--json", "--all").stdout.splitlines()
    assert [json.loads(line)["fault"] for line in lines] == [fault]


def answers(tmp_path: Path, text: str) -> list[tuple[str, str]]:
    """Return fault and culprit of each finding."""
    found = map(json.loads, run(tmp_path, text, "--json").stdout.splitlines())
    return [(finding["fault"], finding["culprit"]) for finding in found]


@pytest.mark.parametrize("redrawn", [1, 20_000])
@pytest.mark.parametrize("message", ["KeyError: 'labels'", FATAL, TIME_LIMIT])
def test_message_behind_a_progress_bar_is_read(tmp_path: Path, message: str, redrawn: int) -> None:
    bar = "\rEpoch 1:  9%|#     | 66/704 [00:30<04:54,  2.17it/s, loss=4.6, step=66]"
    found = json.loads(run(tmp_path, bar * redrawn + message, "--json", "--all").stdout)
    assert found["evidence"] == [{"line": 1, "text": message}]


@pytest.mark.parametrize(
    ("section", "fault"),
    [("memory error", "node.memory"), ("PCIe error\ndevice_id: 0000:85:00.0", "node.pcie")],
)
@pytest.mark.parametrize("severity", ["recoverable", "fatal"])
def test_firmware_record_is_judged_by_its_section(
    tmp_path: Path, severity: str, section: str, fault: str
) -> None:
    record = f"event severity: {severity}\nError 0, type: {severity}\nsection_type: {section}"
    text = "\n".join(f"{KERNEL}{{1}}[Hardware Error]:  {line}" for line in record.split("\n"))
    assert answers(tmp_path, text) == [(fault, "node")]


@pytest.mark.parametrize(
    "error",
    [
        "Call to ibv_modify_qp failed with 110 Connection timed out, on dev mlx5_0:1",
        "NET/OFI Error: 4126 (Unresponsive receiver)\nn1:71:90 [0] NCCL INFO transport.cc:9 -> 6",
    ],
)
def test_only_a_link_that_has_worked_is_blamed(tmp_path: Path, error: str) -> None:
    assert answers(tmp_path, WARN + error) == [("job.start_failed", "none")]
    assert answers(tmp_path, steps(1, 5) + WARN + error) == [("link.errors", "link")]


@pytest.mark.parametrize("order", list(permutations(range(3), 2)))
def test_words_for_a_lost_gpu_are_one_incident(tmp_path: Path, order: tuple[int, int]) -> None:
    lines = [
        "NVRM: check failed: GPU lost from the bus [NV_ERR_GPU_IS_LOST]",
        "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.",
        "NVRM: GPU 0000:3b:00.0: RmInitAdapter failed! (0x22:0x56:762)",
    ]
    text = "\n".join(KERNEL + lines[place] for place in order)
    assert answers(tmp_path, text) == [("gpu.fallen_off_bus", "gpu")]


def test_long_log_with_an_unknown_beginning_is_read_to_its_end(tmp_path: Path) -> None:
    text = "roses are red\n" * 10_000 + "CUDA out of memory"
    assert answers(tmp_path, text) == [("job.oom", "app")]


@pytest.mark.parametrize(
    "gpu", ["pci 0000:3b:00.0: [10de:2330] type 00 class 0x030200", "nvidia 0000:3b:00.0: enabling"]
)
@pytest.mark.parametrize(
    "error", ["PCIe Bus Error: severity=Uncorrectable (Fatal)", "pciehp: Slot(3): Link Down"]
)
def test_boot_lines_show_the_gpu_below_a_port(tmp_path: Path, gpu: str, error: str) -> None:
    lines = [gpu, "pci 0000:3a:00.0: PCI bridge to [bus 3b]", f"pcieport 0000:3a:00.0: {error}"]
    found = json.loads(run(tmp_path, "\n".join(KERNEL + line for line in lines), "--json").stdout)
    assert (found["culprit"], found["subject"]["pci"]) == ("gpu", "0000:3b:00")


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (f"KeyError: 1\n{WARN}Got completion with error 12", ("job.app_error", "app")),
        ("OSError: [Errno 30] Read-only file system: '/a'", ("storage.errors", "none")),
        ("Error while serializing: PermissionDenied", ("job.snapshot_failed", "app")),
        ("Pod ephemeral local storage usage exceeds the limit", ("storage.full", "app")),
        ("CUDA error: Invalid access of peer GPU memory over nvlink", ("gpu.nvlink", "none")),
    ],
)
def test_what_a_user_can_cause_blames_no_part(
    tmp_path: Path, text: str, answer: tuple[str, str]
) -> None:
    assert answers(tmp_path, text) == [answer]


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (
            "ProcessGroupNCCL's watchdog got stuck for 600 seconds\nFatal Python error: Aborted",
            "job.hang",
        ),
        ("Rank 2 successfully reached monitoredBarrier, but received errors", "job.hang"),
        ("MountVolume.SetUp failed for volume: rpc error: code = DeadlineExceeded", "storage.hang"),
        ("ImportError: a.so: cannot allocate memory in static TLS block", "job.app_error"),
        ("OSError: [Errno 117] Structure needs cleaning: '/a'", "storage.errors"),
        ("Error while serializing: I/O error: denied (os error 13)", "job.snapshot_failed"),
        ("INFO: task jbd2/sda1-8:7 blocked for more than 120 seconds.", "storage.hang"),
        ("INFO: task nvidia-smi:7 blocked for more than 120 seconds.", "gpu.driver_hang"),
        (">   igc 0000:79:00.0 eno1: PCIe link lost, device now detached", "nic.down"),
        ("Sep 13 22:32:42 kernel: igc 0000:79:00.0 eno1: PCIe link lost", "nic.down"),
        (f"{KERNEL}eth0: link down\n{KERNEL}eth0: link up\n" * 4, "link.flapping"),
        (
            "{1}[Hardware Error]: Error 1, type: fatal\n"
            "{1}[Hardware Error]: device_id: 0000:01:01.0",
            "node.pcie",
        ),
        (f"{KERNEL}CMCI storm detected: switching to poll mode", "node.memory"),
        (f"{KERNEL}SPL: WARNING: Pool 'a' had an uncorrectable I/O failure", "storage.errors"),
        ("failed to create user namespace: No space left on device", "node.limit"),
        ("the spot VM of the job was preempted", "node.reclaim"),
        ("NvmlError: LIB_RM_VERSION_MISMATCH", "node.driver_mismatch"),
        (
            "INFO: task a:7 blocked for more than 120 seconds.\n rm_ioctl+0x5/0xb0 [nvidia]",
            "gpu.driver_hang",
        ),
        (
            f"{KERNEL}vfio-pci 0000:3b:00.0: PCIe Bus Error: severity=Uncorrectable (Fatal)\n"
            f"{KERNEL}vfio-pci 0000:3b:00.0:   device [10de:2330] error status/mask=0/0",
            "gpu.pcie",
        ),
    ],
)
def test_message_with_the_words_of_another_fault(tmp_path: Path, text: str, fault: str) -> None:
    assert [found for found, _ in answers(tmp_path, text)] == [fault]


NO_SWITCH = (
    "nv-fabricmanager[7]: query from NVSwitch driver failed [NV_WARN_NOTHING_TO_DO]\n"
    "systemd[1]: nvidia-fabricmanager.service: Failed with result 'exit-code'.\n"
)
ERROR_804 = "RuntimeError: Error 804: forward compatibility was attempted on non supported HW\n"
NO_ANSWER = f"{WARN}NET/IB : Got completion with error 12, opcode 1, len 0, vendor err 129\n"


@pytest.mark.parametrize(
    ("report", "proven", "fault", "part"),
    [
        (NO_SWITCH, f"{NO_SWITCH}Error 802: system not yet initialized", "node.fabric", "node"),
        (ERROR_804, f"{ERROR_804}Driver/library version mismatch", "node.driver_mismatch", "node"),
        (
            ERROR_804,
            f"Driver/library version mismatch\n{ERROR_804}",
            "node.driver_mismatch",
            "node",
        ),
        (NO_ANSWER, steps(1, 5) + NO_ANSWER, "link.errors", "link"),
    ],
)
def test_report_that_wrong_settings_give_too_blames_a_part_only_with_proof(
    tmp_path: Path, report: str, proven: str, fault: str, part: str
) -> None:
    assert answers(tmp_path, report) == [(fault, "none")]
    assert answers(tmp_path, proven) == [(fault, part)]


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (
            f"{WARN}Call to shm_open failed : Permission denied\n"
            f"{WARN}Error while creating shared memory segment",
            "job.app_error",
        ),
        ("Stopping container a\nThe node was low on resource: ephemeral-storage.", "storage.full"),
        (
            "RuntimeError: DDP expects same model across all ranks, but rank 0 has 0 params\n"
            "[Rank 3] Watchdog caught collective operation timeout: WorkNCCL(",
            "job.hang",
        ),
        (
            'OSError: [Errno 5] Input/output error\n  File "a.py", line 9, in save_checkpoint',
            "job.snapshot_failed",
        ),
        (
            "".join(f"n{n}:1:2 [0] NCCL WARN Got completion with error 4\n" for n in (1, 2)),
            "job.start_failed",
        ),
        (
            f"{KERNEL}i40e 0000:22:00.0 eth0: tx_timeout\n"
            f"{KERNEL}watchdog: BUG: soft lockup - CPU#2 stuck for 23s!",
            "node.hung",
        ),
    ],
)
def test_cause_comes_before_what_is_printed_first(tmp_path: Path, text: str, fault: str) -> None:
    assert answers(tmp_path, text)[0][0] == fault


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("Failed to initialize NVML: Unknown Error", "gpu.missing"),
        ("Reason=gres/gpu count reported lower than configured (3 < 4)", "gpu.missing"),
        ("No devices were found", "gpu.missing"),
        ("CUDA error code=803(cudaErrorSystemDriverMismatch)", "node.driver_mismatch"),
        ("RuntimeError: CUDA error: the launch timed out and was terminated", "gpu.driver_hang"),
        ("ORTE has lost communication with a remote daemon.", "node.lost"),
        ("OSError: [Errno 5] Input/output error", "storage.hang"),
        (f"{WARN}Connection closed by remote peer n2<4>\n" * 2, "job.rank_exit"),
        (
            '  File "a.py", line 9, in _save_checkpoint\nOSError: [Errno 39] Directory not empty',
            "job.snapshot_failed",
        ),
    ],
)
def test_report_that_a_healthy_machine_can_give_blames_no_part(
    tmp_path: Path, text: str, fault: str
) -> None:
    assert answers(tmp_path, text) in ([(fault, "none")], [(fault, "app")])


BOOT = "Nov 23 23:48:53 n1 kernel: Linux version 6.1.0 (gcc)\n"


@pytest.mark.parametrize(
    ("fault", "odd", "ordinary"),
    [
        (
            "node.reboot",
            f"Nov 23 23:44:32 n1 kernel: sdb: sdb1\n{BOOT}",
            f"Nov 23 23:48:53 n1 kernel: Initializing cgroup subsys cpu\n{BOOT}",
        ),
    ],
)
def test_kernel_excerpt_is_not_called_healthy_for_lack_of_an_error(
    tmp_path: Path, fault: str, odd: str, ordinary: str
) -> None:
    assert [found for found, _ in answers(tmp_path, odd)] == [fault]
    assert (answers(tmp_path, ordinary), run(tmp_path, ordinary).return_value) == ([], 0)


def test_missing_nvswitches_excuse_the_fabric_manager_only_until_a_boot(tmp_path: Path) -> None:
    no_switch, failed = (f"Nov 23 20:00:00 n1 {line}\n" for line in NO_SWITCH.splitlines())
    shutdown = "Nov 23 20:00:01 n1 kernel: reboot: Restarting system\n"
    text = no_switch + shutdown + BOOT + failed.replace("20:00:00", "23:50:00")
    assert ("node.fabric", "node") in answers(tmp_path, text)
