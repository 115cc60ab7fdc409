"""Ctrl-C, standard input and output reach a script as under torchrun."""

import os
import pty
import select
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.launchers import RUN, SECONDS, Start, end, plain_environment
from tests.support.time_limits import patient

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
