"""How logs end, errors with several possible causes, and files with several parts."""

import pytest
from click.testing import CliRunner
from inspect_cases import steps as timed_steps

from detectors.inspect.command import inspect
from outrider.base.errors import InputError

XID = "[900.0] NVRM: Xid (PCI:0000:3b:00): {}, pid=7, Channel ID 00000008\n"
NO_DRIVER = "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver.\n"
TRACEBACK = 'Traceback (most recent call last):\n  File "fit.py", line 3, in main\n    run()\n'
CAPTURE = """$ uname -r
6.1.0
$ nvidia-smi -h
Prints what the driver knows about CUDA devices.
$ nvidia-smi -q

==============NVSMI LOG==============

Attached GPUs                             : 1
GPU 00000000:3B:00.0
    Product Name                          : NVIDIA H100
    GPU Recovery Action                   : {}
$ uptime
up 3 days
"""


def answer(text: str) -> tuple[int, str]:
    done = CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False)
    assert done.exception is None or isinstance(done.exception, InputError), done.exception
    return (2 if done.exception else done.return_value), done.stdout


def steps(first: int = 1, loss: float = 2.0) -> str:
    return "".join(f"step {n} loss {loss - n / 1000:.3f}\n" for n in range(first, first + 30))


@pytest.mark.parametrize("code", [8, 13, 31, 32, 38, 44, 69, 80])
def test_xid_with_two_causes_names_both_and_the_test_between_them(code: int) -> None:
    said = answer(XID.format(code))[1]
    assert "hardware" in said.partition("\n")[0]
    assert "now        Run the program on another GPU" in said
    assert ("culprit none" in said) == (code in (32, 38, 44, 80))
    assert ("PCIe link" in said) == (code in (32, 80))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("**Killed**", "SIGKILL"),
        ("已杀死", "SIGKILL"),
        ("Getötet", "SIGKILL"),
        ("Processus arrêté", "SIGKILL"),
        ("fit.sh: Zeile 3: 71 Getötet    ./fit", "SIGKILL"),
        ("[1]+  Killed     nohup ./fit", "SIGKILL"),
        ("Aborted (core dumped)", "SIGABRT"),
        ("fit.sh: line 3: 71 Aborted      (core dumped) ./fit", "SIGABRT"),
        ("Abandon (core dumped)", "SIGABRT"),
        ("Segmentation fault", "crashed in native code"),
        ("段错误 (核心已转储)", "crashed in native code"),
    ],
)
@pytest.mark.parametrize("before", ["", steps()], ids=["alone", "after steps"])
def test_log_that_ends_in_a_signal_is_an_incident(before: str, line: str, words: str) -> None:
    status, said = answer(f"{before}{line}\n")
    assert status == 1
    assert words in said


@pytest.mark.parametrize("line", ["**Killed**", "Killed", "Segmentation fault"])
def test_signal_after_the_end_of_the_training_is_an_incident(line: str) -> None:
    assert answer(f"{steps()}Training completed\n{line}\n")[0] == 1


@pytest.mark.parametrize("end", ["Abandon\n", "sample: Morto\n", "Getötet\n" + steps(31)])
def test_word_for_a_signal_is_not_always_the_end(end: str) -> None:
    assert answer(steps() + end)[0] == 0


def test_steps_that_count_again_are_a_resume_only_if_the_log_says_so() -> None:
    first, second = steps(1, 0.5), steps(11, 4.0)
    assert "resume_mismatch" not in answer(first + second)[1]
    assert "resume_mismatch" in answer(f"{first}Resuming from checkpoint at step 10\n{second}")[1]


@pytest.mark.parametrize(
    "line",
    [
        "save: bool = True  # once training is finished",
        "    # after training is done, save",
        '    log0("Training completed")',
    ],
)
def test_source_code_does_not_end_a_run(line: str) -> None:
    assert "ended by itself" not in answer(f"{steps()}{line}\n")[1]


def test_warning_of_pips_resolver_is_no_failure() -> None:
    warning = "ERROR: pip's dependency resolver does not currently take into account all that.\n"
    assert answer(steps() + warning)[0] == 0


def test_only_an_unknown_warning_of_nccl_comes_before_a_cut_traceback() -> None:
    warning = "n1:7:9 [0] misc/topo.cc:9 NCCL WARN Could not find real path of /sys/a\n"
    assert "real path" not in answer(warning + TRACEBACK)[1]
    unknown = "n1:7:9 [0] NCCL WARN Strange words\n"
    assert answer(unknown + TRACEBACK)[1].startswith("NCCL gives a warning")


@pytest.mark.parametrize(
    "line",
    [
        "XID 79(GPU has fallen off the bus) detected on PCI:0000:3b:00",
        "XID 79 detected on GPU PCI:0000:3b:00",
        "could not read the temperature: ERROR_GPU_IS_LOST",
        "nvmlDeviceGetPowerUsage returned NVML_ERROR_GPU_IS_LOST",
    ],
)
def test_lost_gpu_in_the_words_of_other_tools(line: str) -> None:
    assert "gpu.fallen_off_bus" in answer(line + "\n")[1]


def test_list_of_nvml_errors_is_no_lost_gpu() -> None:
    assert "fallen_off_bus" not in answer(steps() + "NVML_ERROR_GPU_IS_LOST = 15\n")[1]


def test_oops_names_the_first_module_of_its_trace() -> None:
    said = answer(
        "[900.0] BUG: kernel NULL pointer dereference, address: 0000000000000008\n"
        "[900.1] RIP: 0010:mutex_lock+0x1/0x20\n"
        "[900.2]  ? stale_call+0x1/0x20 [xfs]\n"
        "[900.3]  post_work+0x1/0x20 [mlx5_core]\n"
    )[1]
    assert "its trace is in the module mlx5_core" in said


def test_report_in_a_capture_of_several_commands_is_read() -> None:
    assert answer(CAPTURE.format("None"))[0] == 0
    status, said = answer(CAPTURE.format("Reset"))
    assert status == 1
    assert "line 12 " in said


def test_abort_of_another_process_is_not_the_reason_for_an_abort() -> None:
    lines = "fit.sh: line 3: 71 Aborted (core dumped) ./a\nfit.sh: line 4: 72 Aborted ./b\n"
    assert "The error before it" not in answer(lines)[1]


def test_crashing_device_plugin_comes_before_a_pod_that_waits() -> None:
    said = answer(
        "0/2 nodes are available: 2 Insufficient nvidia.com/gpu.\n"
        "Back-off restarting failed container nvidia-device-plugin-ctr in pod plugin-a\n"
    )[1]
    assert said.startswith("NVIDIA's device plug-in keeps crashing")


@pytest.mark.parametrize(
    "end",
    [
        "slurmstepd: error: Job 75 exceeded memory limit (626 > 512), being killed\n"
        "slurmstepd: error: *** JOB 75 ON n1 CANCELLED AT 2026-06-10T17:11:35 ***\n",
        "slurmstepd: error: Detected 1 oom_kill event in StepId=75.0.\n",
    ],
)
def test_a_step_line_that_was_still_on_its_way_is_no_recovery(end: str) -> None:
    status, said = answer(steps() + end + "step 31 loss 1.969\n")
    assert status == 1 and "job.oom" in said and "healed" not in said


def test_the_tag_of_a_report_is_no_node() -> None:
    assert "node BUG" not in answer("[BUG] RuntimeError: Error building extension 'adam'\n")[1]


def test_the_address_of_an_nvswitch_is_not_given_as_that_of_a_gpu() -> None:
    line = "[9.0] nvidia-nvswitch1: SXid (PCI:0000:aa:00.0): 24007, Fatal, Link 12 time out\n"
    assert "nvlink -s -i GPU" in answer(line)[1]


def test_a_slow_run_has_no_cost_in_gpu_hours_if_its_size_is_not_known() -> None:
    said = answer(timed_steps(1, 30) + timed_steps(31, 15, ms=8800.0))[1]
    assert "50 % of the job's time" in " ".join(said.split())
