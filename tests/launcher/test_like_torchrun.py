"""Ctrl-C, standard input and output reach a script as under torchrun."""

import os
import pty
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.launchers import RUN, SECONDS, Start, end, plain_environment
from support.time_limits import patient

from outrider.base.errors import InputError
from outrider.launcher.command import make_options, run
from outrider.launcher.launch_plan import spare_script

INTERACTIVE = """
import os, signal, time
if os.environ["RANK"] == "0":
    answer = input("name? ")
    breakpoint()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # pdb has set its own
    interrupts = 0
    for seconds in (3600, 1):
        try:
            print("waiting")
            time.sleep(seconds)
        except KeyboardInterrupt:
            interrupts += 1
    print(f"interrupts: {interrupts}")
"""


@pytest.mark.slow(quick=["how0"])
@pytest.mark.real
@pytest.mark.parametrize(
    "how", [("job.py",), ("-m", "job"), ("--no-python", sys.executable, "-u", "job.py")]
)
def test_terminal_gives_input_a_debugger_and_one_interrupt(
    tmp_path: Path, how: tuple[str, ...]
) -> None:
    (tmp_path / "job.py").write_text(INTERACTIVE)
    prompts = {"outrider.launcher.output:PROMPT_SECONDS": 0.1}
    terminal, device = pty.openpty()
    process = subprocess.Popen(
        ["setsid", "--ctty", *RUN, "--nproc-per-node=2", *how],
        stdin=device,
        stdout=device,
        stderr=device,
        cwd=tmp_path,
        env=plain_environment() | patient(prompts) | {"OUTRIDER_AGENT": ""},
    )
    dialogue = (
        (b"name? ", b"ada\n"),
        (b"(Pdb) ", b"p answer.upper()\n"),
        (b"ADA", b"c\n"),
        (b"waiting", b"\x03"),
        (b"interrupts: 1", b""),
    )
    shown = b""
    try:
        for expected, typed in dialogue:
            while expected not in shown:
                assert select.select([terminal], [], [], SECONDS)[0], shown
                shown += os.read(terminal, 4096)
            os.write(terminal, typed)
        assert process.wait(SECONDS) == 130
    finally:
        process.kill()
        process.wait()
        os.close(terminal)
        os.close(device)


@pytest.mark.real
def test_piped_input_reaches_the_script(start: Start) -> None:
    process = start("import sys; print(sys.stdin.read().split())")
    assert process.communicate("a\nb\n", SECONDS)[0] == "['a', 'b']\n"


@pytest.mark.real
def test_output_without_prefix_is_unchanged(start: Start) -> None:
    script = r"""
        import sys
        print('{"loss": 1}')
        sys.stderr.write("10%\r20%\r30%\n")
    """
    status, output, errors = end(start(script, "--no-prefix", "--nproc-per-node=2"))
    assert (status, output) == (0, '{"loss": 1}\n' * 2)
    assert errors.split() == ["10%", "20%", "30%"] * 2


@pytest.mark.real
def test_options_of_torchrun_take_effect(start: Start, tmp_path: Path) -> None:
    cpus = sorted(os.sched_getaffinity(0))
    (tmp_path / "torch/numa").mkdir(parents=True)  # stands in for a node with GPUs
    (tmp_path / "torch/__init__.py").touch()
    (tmp_path / "torch/numa/binding.py").write_text(
        "NumaOptions, AffinityMode = dict, str\n"
        f"def _get_logical_cpus_to_bind_to(gpu_index, numa_options): return [{cpus}[-gpu_index]]"
    )
    script = "import os; print(os.environ['ROLE_NAME'], *os.sched_getaffinity(0))"
    options = ("--numa-binding=node", "--role=r", "--redirects=1", "--tee=1:1")
    options += ("--log-line-prefix-template=${role_name}${rank}.${local_rank} $x ",)
    options += ("--exit-barrier-timeout=1",)
    options += ("--log-dir=logs", "--duplicate-stdout-filters=x,r ")
    startup = f"import sys; sys.path.insert(0, {str(tmp_path)!r})"
    _, output, errors = end(start(script, "--nproc=2", *options, startup=startup))
    assert output == f"r1.1 $x r {cpus[-1]}\n", errors
    assert output in (tmp_path / "logs/filtered_stdout.log").read_text()
    status, _, errors = end(start(script, f"--nproc={len(cpus) + 2}", options[0], startup=startup))
    assert (status, errors.count("\n")) == (2, 1) and "--numa-binding" in errors


def test_time_outs_signals_and_the_prefix_are_followed_and_reach_a_spare() -> None:
    words = ["--rdzv-conf=join_timeout=900", "--signals-to-handle=SIGALRM"]
    words += ["--log-line-prefix-template=x"]
    options = make_options(run.make_context("run", [*words, "-m", "train"]).params, {})
    assert (options.plan.node_seconds, options.signals) == (900, (signal.SIGALRM,))
    assert options.line_prefix(0, 0, 1) == "x"
    assert all(word in spare_script(options, "1", []) for word in words)


def test_every_option_of_torchrun_is_known() -> None:
    from torch.distributed.run import get_args_parser

    ours = {name: option.is_flag for option in run.params[:-2] for name in option.opts}
    theirs = {
        name.replace("_", "-"): action.nargs == 0
        for action in get_args_parser()._actions
        for name in action.option_strings
        if action.dest != "help"
    }
    assert theirs.items() - ours.items() == set()


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--rdzv-backend=etcd", "own rendezvous"),
        ("--rdzv-conf=join_timeout=9,is_host=1", "is_host is not supported, because"),
        ("--rdzv-conf=timeout=soon", "whole number of seconds"),
        ("--event-log-handler=console", "none of torchrun's events"),
        ("--logs-specs=x", "see --log-dir"),
        ("--print-completion=zsh", "for torchrun"),
        ("--virtual-local-rank", "by LOCAL_RANK"),
        ("--signals-to-handle=SIGALRM,SIGKILL", "SIGKILL is no signal that can be passed on"),
        ("--start-method=fork --run-path", "new interpreter"),
    ],
)
def test_what_cannot_be_done_is_refused_with_the_reason(words: str, reason: str) -> None:
    with pytest.raises(InputError, match=f"{words.partition('=')[0]}.*{reason}"):
        make_options(run.make_context("run", [*words.split(), __file__]).params, {})


def test_start_method_matters_only_with_run_path() -> None:
    make_options(run.make_context("run", ["--start-method=fork", __file__]).params, {})
