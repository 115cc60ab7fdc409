"""A restarted rank does not import its libraries again, and computes what Python alone would."""

import dataclasses
import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.launchers import Start, end, read_until, until

from outrider.launcher import idle_time
from outrider.launcher.imports.file_reads import first_changed, version
from outrider.launcher.imports.namespaces import Replacement
from outrider.launcher.imports.preloaded import LoadedStep, PreloadedImports
from outrider.launcher.imports.record import ImportRecord, ImportStep

HEAD = """
import os, sys
preloaded = sorted(name for name in sys.modules if name.startswith("lib_"))
sys.path.insert(1, os.path.abspath("site-packages"))
"""
#: The first attempt reports a step, which spares these tests torch, and fails when it is told to.
TAIL = """
import json
sys.stdout.write(json.dumps([result, preloaded]) + "\\n")
if os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0":
    from outrider.protocol.start_times import Mark, set_mark
    set_mark(Mark.FIRST_STEP)
    input() if os.environ["RANK"] == "0" else os.read(os.pipe()[0], 1)
    sys.exit(1)
"""
PREPARED = "imported for the next start"


def install(folder: Path, **libraries: str) -> None:
    (folder / "site-packages").mkdir(exist_ok=True)
    for name, code in libraries.items():
        text = f"import os, sys\n{code}\n"
        (folder / "site-packages" / f"lib_{name}.py").write_text(text)


class Job:
    """A job whose second attempt is prepared."""

    def __init__(self, start: Start, script: str, *options: str, awaited=PREPARED, **settings):
        script = HEAD + textwrap.dedent(script) + TAIL
        self._process = start(script, "--max-restarts=1", "--no-prefix", *options, **settings)
        self.log = read_until(self._process, awaited)

    def restart(self) -> list[list]:
        """Return the result and the preloaded libraries of each rank and attempt."""
        self._process.stdin.write("\n")
        status, output, errors = end(self._process)
        self.log += errors
        assert status == 0, self.log
        decoder = json.JSONDecoder()
        results = []
        while output := output.lstrip():
            result, length = decoder.raw_decode(output)
            results.append(result)
            output = output[length:]
        return results


def under_python(folder: Path) -> object:
    return json.loads(subprocess.check_output([sys.executable, "script.py"], cwd=folder))[0]


STATEFUL = """
import concurrent.futures, random, tempfile
UNSEEDED = random.Random()
SEEDED = random.Random(os.environ["RANK"])
FOLDER = tempfile.TemporaryDirectory(dir=".")
THREAD = concurrent.futures.ThreadPoolExecutor(1)
THREAD.submit(int).result()
DRIVER = open("script.py", "rb", buffering=0)
STREAM = os.dup(1)
print("imported")
"""
USES_STATE = """
import json, lib_a, signal
from outrider.protocol.start_times import Mark, set_mark
attempt, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"])
same = [lib_a.SEEDED.random(), os.listdir(lib_a.FOLDER.name), lib_a.DRIVER.read(9).hex()]
same += [lib_a.THREAD.submit(os.getpid).result() == os.getpid()]
same += [os.path.sameopenfile(lib_a.STREAM, 1)]
same += [open("/proc/self/oom_score_adj").read(), repr(signal.getsignal(signal.SIGTERM))]
open(f"{lib_a.FOLDER.name}/image", "x").close()
own = [lib_a.UNSEEDED.random(), lib_a.FOLDER.name]
with open(f"result-{attempt}-{rank}", "x") as file:
    json.dump([preloaded, same, own], file)
set_mark(Mark.FIRST_STEP)
if attempt < 2:
    exec(input()) if rank else signal.pause()
"""


@pytest.mark.real
@pytest.mark.parametrize("fault", ["os.kill(os.getpid(), 9)", "raise ConnectionResetError"])
def test_restarted_rank_equals_a_cold_one_and_shares_nothing(start, tmp_path, fault):
    install(tmp_path, a=STATEFUL)
    process = start(HEAD + USES_STATE, "--nproc-per-node=2", "--max-restarts=2")
    for _ in range(2):
        read_until(process, PREPARED)
        print(fault, file=process.stdin, flush=True)
    status, output, errors = end(process)
    assert (status, output.count("imported")) == (0, 6), errors
    results = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("result-*"))]
    preloaded, same, own = zip(*results, strict=True)
    assert preloaded == ([],) * 2 + (["lib_a"],) * 4
    assert same[:2] == same[2:4] == same[4:]
    assert len({value for values in own for value in values}) == 12


@pytest.mark.real
def test_variables_seeds_and_patches_act_as_under_python(start: Start, tmp_path: Path):
    install(
        tmp_path,
        early="VALUE = os.getenv('MODE')\nos.environ['OWN'] = 'library'\ndef f(): return 1",
        late="VALUE = os.getenv('MODE')",
        patches="import lib_early\nlib_early.f = lambda: 2",
        seeds="import random, signal\nrandom.seed(2)\nsignal.signal(signal.SIGTERM, print)",
    )
    script = """
        import random, signal
        result = [os.getenv("MODE"), os.getenv("OWN")]
        os.environ["OWN"] = "script"
        import lib_early
        os.environ["MODE"] = "fast"
        import lib_late
        result += [lib_early.VALUE, lib_late.VALUE, os.environ["OWN"], lib_early.f()]
        import lib_patches, lib_seeds
        result += [lib_early.f(), random.random(), signal.getsignal(signal.SIGTERM) is print]
    """
    job = Job(start, script)
    (first, _), (second, warm) = job.restart()
    assert first == second == under_python(tmp_path)
    assert len(warm) == 4
    assert "the restart took" not in job.log, "the second attempt has made no step"


@pytest.mark.slow
@pytest.mark.real
def test_standby_has_the_variables_of_its_rank(start: Start, tmp_path: Path):
    install(
        tmp_path,
        device="VALUE = os.getenv('DEVICE')",
        scans="VALUE = [v for k, v in os.environ.items() if k.startswith('LOCAL_RANK')][0]",
    )
    script = """
        os.environ["DEVICE"] = os.environ["LOCAL_RANK"]
        import lib_device, lib_scans
        result = [lib_scans.VALUE, lib_device.VALUE]
    """
    results = Job(start, script, "--nproc-per-node=2").restart()
    restarted = [[values, warm] for values, warm in results if warm]
    assert sorted(restarted) == [[[rank] * 2, ["lib_device", "lib_scans"]] for rank in "01"]


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    ("selects", "reason"),
    [("", "takes GPU memory"), ("lib_asks.DRIVER.retain()", "follows the script's change of GPU")],
)
def test_standby_may_ask_the_driver_but_creates_no_context(start, tmp_path, selects, reason):
    driver = """
        int context;
        int retain(void) { return context = 1; }
        int cuDeviceGetCount(int *count) { *count = 1; return 0; }
        int cuDevicePrimaryCtxGetState(int d, unsigned *f, int *on) { *on = context; return 0; }
    """
    build = "cc -shared -fPIC -Wl,-soname,libcuda.so.1 -o driver.so -xc -"
    subprocess.run(build.split(), input=driver, text=True, cwd=tmp_path, check=True)
    install(
        tmp_path,
        asks="import ctypes\nDRIVER = ctypes.CDLL('./driver.so')",
        takes="import lib_asks\nprint(lib_asks.DRIVER.retain(), file=open('contexts', 'a'))",
    )
    job = Job(start, f"import lib_asks\n{selects}\nimport colorsys, lib_takes\nresult = 0")
    assert (tmp_path / "contexts").read_text() == "1\n"
    assert job.restart()[1][1] == ["lib_asks"]
    assert f"lib_takes {reason}" in job.log


@pytest.mark.parametrize(("waited", "pause"), [(0, []), (0.01, []), (0.02, [2.5])])
def test_standby_pauses_only_where_processors_are_short(monkeypatch, waited, pause):
    monkeypatch.setattr(idle_time, "time", Mock(thread_time=iter([0.01, 0.05, 0.05]).__next__))
    monkeypatch.setattr(idle_time, "queued_seconds", lambda: waited)
    pauses = []
    standby = idle_time.IdleTime(pauses.append)
    standby.pause_if_short()
    standby.pause_if_short()
    assert pauses == pytest.approx(pause)


@pytest.mark.real
@pytest.mark.slow
def test_a_start_ends_the_pause_of_a_standby(start: Start, tmp_path: Path) -> None:
    install(tmp_path, a="import lib_b", b="")
    startup = (
        "from outrider.launcher import idle_time\n"
        "idle_time.IdleTime.pause_if_short = lambda self: (os.close(os.open('paused', os.O_CREAT)),"
        " self._wait(3600))\n"
        "import os"
    )
    job = Job(start, "import lib_a\nresult = 0", awaited="", startup=startup)
    until((tmp_path / "paused").exists)
    assert job.restart()[1] == [0, ["lib_a", "lib_b"]]


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize("free", ["[]", "[1e12]"], ids=["at once", "later"])
def test_restart_is_cold_if_the_node_lacks_the_memory(start, tmp_path, free):
    install(tmp_path, a="")
    startup = (
        "from outrider.base.system import host_memory\n"
        f"host_memory.free_bytes = lambda answers=iter({free}): next(answers, 1e6)"
    )
    job = Job(start, "import lib_a\nresult = 0", awaited="next start will be cold", startup=startup)
    assert job.restart()[1] == [0, []]


@pytest.mark.real
def test_only_one_cold_start_after_a_failed_standby_is_free(start: Start, tmp_path: Path) -> None:
    install(tmp_path, a="")
    script = "import lib_a\nresult = 0\nif os.path.exists('flag'): print(preloaded); sys.exit(7)"
    process = start(HEAD + script + TAIL, "--max-restarts=1")
    read_until(process, PREPARED)
    (tmp_path / "flag").touch()
    process.stdin.write("\n")
    assert end(process)[:2] == (7, "[0, []]\n['lib_a']\n[]\n")


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize("edited", ["script.py", "own.py", "site-packages/lib_a.py", "settings"])
def test_code_that_was_edited_since_the_start_is_run(start: Start, tmp_path: Path, edited: str):
    install(tmp_path, a="VALUE = [os.getenv('MODE'), 'old', open('settings').read()]")
    (tmp_path / "own.py").write_text("import os\nos.environ['MODE'] += 'old'")
    (tmp_path / "settings").write_text("old")
    job = Job(start, "os.environ['MODE'] = 'old'\nimport own, lib_a\nresult = lib_a.VALUE")
    (tmp_path / edited).write_text((tmp_path / edited).read_text().replace("old", "newer"))
    (first, _), (second, _) = job.restart()
    assert first != second == under_python(tmp_path)
    assert f"{edited} has changed: the ranks import again" in job.log
    if edited in ("script.py", "own.py"):
        assert f"the code has changed since the job's last start: {edited}" in job.log


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "before"),
    [
        ("VALUE = os.getenv('MODE')", "os.environ['MODE'] = 'new'"),
        ("VALUE = [k for k in os.environ if k.startswith('A_')]", "os.environ['A_B'] = ''"),
        ("import random\nVALUE = random.random()", "import random; random.seed(1)"),
        ("VALUE = sys.stderr is sys.stdout", "sys.stderr = sys.stdout"),
        ("VALUE = os.path.exists('made')", "open('made', 'w').close()"),
        ("VALUE = 1", "sys.path.insert(0, os.path.abspath('other'))"),
    ],
)
def test_rank_starts_cold_if_an_import_has_other_conditions(start, tmp_path, library, before):
    install(tmp_path, a=library)
    (tmp_path / "other").mkdir()
    (tmp_path / "other/lib_a.py").write_text("VALUE = 2")
    job = Job(start, f"if os.path.exists('flag'): {before}\nimport lib_a\nresult = lib_a.VALUE")
    (tmp_path / "flag").touch()
    assert job.restart()[1] == [under_python(tmp_path), []]
    assert "cold, which does not count as a restart" in job.log


@pytest.mark.slow
@pytest.mark.real
def test_module_that_only_the_first_start_imports_has_no_effect_on_a_restart(start, tmp_path):
    install(
        tmp_path,
        base="def f(): return 1",
        first="import lib_base\nlib_base.f = lambda: 2\nos.environ['FIRST'] = '1'",
        needed="os.environ['NEEDED'] = '1'",
        user="import lib_needed",
        late="os.environ['LATE'] = '1'",
        lazy="import importlib\ndef __getattr__(name):\n"
        "    if name != 'Part': raise AttributeError(name)\n"
        "    globals()[name] = importlib.import_module('lib_part')\n"
        "    return globals()[name]",
        part="os.environ['PART'] = '1'",
    )
    script = """
        import lib_base
        if not os.path.exists("flag"):
            import lib_first, lib_needed, lib_late
        import lib_user
        from lib_lazy import Part
        result = [lib_base.f(), *map(os.getenv, ("FIRST", "NEEDED", "PART", "LATE"))]
        import lib_late
        result.append(os.getenv("LATE"))
    """
    job = Job(start, script)
    (tmp_path / "flag").touch()
    second, warm = job.restart()[1]
    assert second == under_python(tmp_path) == [1, None, "1", "1", None, "1"]
    assert len(warm) == 7


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "value", "reason"),
    [
        ("os.chdir('site-packages')", "os.getcwd()", "the current folder"),
        ("sys.argv.append('-x')", "sys.argv[1:]", "sys.argv"),
        ("sys.stderr = sys.stdout", "sys.stderr is sys.stdout", "sys.stderr"),
        ("import random; random.seed(1)", "random.random()", "`random`"),
        ("lib_before.LIMIT = 5", "lib_before.LIMIT", "uses lib_before.LIMIT"),
        ("sys.modules['stub'] = os", "__import__('stub').sep", "the project's stub"),
        ("", "os.getenv('MASTER_PORT') == ''", "reads MASTER_PORT"),
        ("", "0; ALL = dict(os.environ)", "keeps a copy of all variables"),
        ("", "open('log', 'w').write('text')", "overwrites"),
    ],
)
def test_import_that_cannot_precede_the_script_is_repeated(start, tmp_path, change, value, reason):
    install(tmp_path, before="LIMIT = 1", after=f"import random, lib_before\nVALUE = {value}")
    job = Job(start, f"import lib_before\n{change}\nimport lib_after\nresult = lib_after.VALUE")
    assert job.restart()[1] == [under_python(tmp_path), ["lib_before"]]
    assert reason in job.log


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    "before",
    [
        "warnings.filterwarnings('ignore')",
        "warnings.resetwarnings(); warnings.simplefilter('once', append=True)",
    ],
)
def test_warning_filters_have_the_same_order_as_under_python(start, tmp_path, before):
    def ignore(text: str, options: str = "") -> str:
        return f"import warnings\nwarnings.filterwarnings('ignore', '{text}', {options})\n"

    install(
        tmp_path,
        a=ignore("last", "append=True") + ignore("a") + ignore("twice"),
        again=ignore("twice"),
        caught=ignore("caught"),
        skipped=ignore("skipped"),
        inner=ignore("inner"),
        outer=ignore("before") + "import lib_inner\n" + ignore("after") + "os.getenv('RANK')",
        resets="import warnings\nwarnings.resetwarnings()\n" + ignore("only"),
        removed=ignore("removed"),
        removes="import warnings\ndel warnings.filters[0]",
        empties="import warnings\nwarnings.resetwarnings()",
    )
    script = f"""
        import warnings
        {before}
        import lib_a
        warnings.filterwarnings("error", "between")
        import lib_again
        import lib_removed
        import lib_removes
        with warnings.catch_warnings():
            import lib_caught
        if not os.path.exists("flag"):
            import lib_skipped
        import lib_outer
        result = list(map(str, warnings.filters))
        import lib_empties
        result += map(str, warnings.filters)
        warnings.simplefilter("once")
        import lib_resets
        result += map(str, warnings.filters)
    """
    job = Job(start, script)
    (tmp_path / "flag").touch()
    second, warm = job.restart()[1]
    assert second == under_python(tmp_path)
    assert len(warm) == 10, job.log


@pytest.mark.real
def test_named_module_overwrites_its_file_only_when_its_rank_starts(start, tmp_path):
    (tmp_path / "lib_a.py").write_text(
        "import gc\nPAUSED = not gc.isenabled()\nLOG = open('log', 'w')\n"
        "print('imported', file=LOG, flush=True)"
    )
    script = """
        import gc, lib_a
        result = [open("log").read(), lib_a.PAUSED, gc.isenabled()]
        print("trained", file=lib_a.LOG, flush=True)
    """
    job = Job(start, script, "--preload=lib_a", awaited="lib_a overwrites")
    assert (tmp_path / "log").read_text() == "imported\ntrained\n"
    assert job.restart() == [[["imported\n", True, True], ["lib_a"]]] * 2


LOGGING_LIBRARY = """
import logging
LOG = logging.getLogger("a")
LOG.addHandler(logging.StreamHandler())
LOG.setLevel(logging.WARNING)
LOG.propagate = False
"""


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    "before",
    [
        "logging.basicConfig(level=logging.INFO)",
        "for log in map(logging.getLogger, 'ab'): log.setLevel(40); log.addHandler(Handler())",
        "if os.path.exists('flag'): logging.getLogger('a').setLevel(40)",
        "logging.config.dictConfig({'version': 1})",
    ],
)
def test_loggers_are_configured_as_under_python(start: Start, tmp_path: Path, before: str) -> None:
    install(
        tmp_path,
        a=LOGGING_LIBRARY,
        b="import logging\nLOG = logging.getLogger('b')\nPART = logging.getLogger('b.c.d')\n"
        "if not LOG.hasHandlers(): LOG.addHandler(logging.StreamHandler())\n"
        "if not LOG.level: LOG.setLevel(10)",
    )
    script = f"""
        import logging.config
        from logging import Handler
        {before}
        import lib_a, lib_b
        logging.basicConfig()
        result = [
            [log is logging.getLogger(log.name), log.getEffectiveLevel(), log.isEnabledFor(30)]
            + [log.propagate, log.parent.name, *(type(each).__name__ for each in log.handlers)]
            for log in (lib_a.LOG, lib_b.LOG, lib_b.PART)
        ]
    """
    job = Job(start, script)
    (tmp_path / "flag").touch()
    assert job.restart()[1][0] == under_python(tmp_path)


@pytest.mark.real
@pytest.mark.slow
def test_edit_of_a_module_that_is_run_with_m_is_noticed(start: Start, tmp_path: Path) -> None:
    install(tmp_path, a="")
    (tmp_path / "own").mkdir()
    (tmp_path / "own/__init__.py").touch()
    main = tmp_path / "own/train.py"
    main.write_text(f"{HEAD}import lib_a\nresult = 1{TAIL}")
    job = Job(start, "", "-m", "own.train")
    main.write_text(main.read_text().replace("result = 1", "result = 22"))
    assert job.restart()[1] == [22, []]
    assert "the code has changed since the job's last start: own/train.py" in job.log


@pytest.mark.real
def test_secrets_are_not_recorded(start: Start, tmp_path: Path) -> None:
    install(tmp_path, a="", b="VALUE = os.getenv('HF_TOKEN')")
    script = """
        os.environ.update(HF_TOKEN="hf_abc", TOKENIZERS_PARALLELISM="false")
        os.environ["DATA_URL"] = "https://me:" + "made-up@host/a"
        import lib_a, lib_b, glob
        folder = os.path.dirname(os.environ["OUTRIDER_LAUNCHER_NOTES"])
        paths = [p for p in glob.glob(folder + "/*") if "-imports-" in os.path.realpath(p)]
        result = [lib_b.VALUE, open(paths[0]).read()]
    """
    ((_, record), _), ((token, _), warm) = Job(start, script).restart()
    assert (token, warm) == ("hf_abc", ["lib_a"])
    variables = [step.variables for step in ImportRecord.decode(record.encode()).steps]
    assert "made-up" not in record
    assert "hf_abc" not in record and {"TOKENIZERS_PARALLELISM": "false"} in variables


@pytest.mark.real
@pytest.mark.slow
def test_torch_is_preloaded_with_the_scripts_variables_seeds_and_defaults(start, tmp_path):
    install(
        tmp_path,
        seeds="import torch\ntorch.manual_seed(3)",
        draws="import numpy\nVALUE = numpy.random.rand()",
        sets="import torch\ntorch.set_float32_matmul_precision('medium')",
        tensor="import torch\nVALUE = torch.ones(1)",
    )
    script = """
        is_warm = "torch" in sys.modules
        os.environ["OMP_NUM_THREADS"] = "1"
        import numpy, torch
        unseeded = torch.rand(1).item()
        import lib_seeds
        torch.set_float32_matmul_precision("high")
        import lib_sets
        assert torch.get_float32_matmul_precision() == "medium"
        numpy.random.seed(4)
        import lib_draws
        layer = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(layer.parameters())
        torch.set_default_dtype(torch.float64)
        import lib_tensor
        torch.set_default_dtype(torch.float32)
        optimizer.step()
        same = [torch.get_num_threads(), layer.weight.tolist(), lib_draws.VALUE]
        result = [is_warm, unseeded, same + [numpy.random.rand(), str(lib_tensor.VALUE.dtype)]]
    """
    job = Job(start, script)
    (first, _), (second, warm) = job.restart()
    assert (first[0], second[0], warm) == (False, True, [])
    assert first[1] != second[1] and first[2] == second[2] and second[2][0] == 1
    assert "the restart took" in job.log


LOOKS_AT_FILES = """
import glob, importlib.metadata, pathlib, tempfile
glob.glob("out/*.ckpt"), os.path.exists("a"), pathlib.Path("b").is_dir(), os.access("c", os.R_OK)
os.path.realpath("latest"), os.path.isdir("."), list(importlib.metadata.distributions())
with tempfile.TemporaryDirectory(dir=".") as own:
    os.listdir(own)
"""


@pytest.mark.real
def test_files_that_an_import_has_looked_for_are_noticed(tmp_path: Path) -> None:
    install(tmp_path, a=LOOKS_AT_FILES)
    script = """
        from outrider.launcher.imports import file_reads, record, replay
        os.makedirs("out"), os.makedirs("other"), os.symlink("out", "latest")
        step = replay.Replay((), print).load(record.ImportStep(modules=["lib_a"]))
        for name in ("unrelated", "out/0.ckpt", "a", "b", "c"):
            open(name, "x").close()
            print(os.path.relpath(file_reads.first_changed(step.files) or "none"))
            os.remove(name)
        os.remove("latest"), os.symlink("other", "latest")
        print(os.path.relpath(file_reads.first_changed(step.files)))
    """
    words = [sys.executable, "-c", HEAD + textwrap.dedent(script)]
    found = subprocess.check_output(words, cwd=tmp_path, text=True)
    assert found.split() == ["none", "out", "a", "b", "c", "latest"]


@pytest.mark.parametrize("differs_in", ["time", "size", "inode"])
def test_a_library_file_that_differs_in_one_attribute_is_noticed(tmp_path, differs_in):
    library = tmp_path / "lib.py"
    library.write_text("VALUE = 1")
    os.utime(library, ns=(0, 0))
    warm = {str(library): version(str(library))}
    assert first_changed(warm) == ""
    written = tmp_path / "new.py" if differs_in == "inode" else library
    written.write_text("VALUE = 22" if differs_in == "size" else "VALUE = 2")
    os.utime(written, (0, int(differs_in == "time")))
    written.replace(library)
    assert first_changed(warm) == str(library)


@pytest.mark.parametrize(
    ("before", "after", "mismatches"), [("original", "library's", 0), ("script's", "script's", 1)]
)
def test_a_librarys_patch_is_repeated_only_over_what_it_had_replaced(before, after, mismatches):
    namespace = {"f": before}
    empty = {field.name: {} for field in dataclasses.fields(LoadedStep)}
    own = {
        "modules": frozenset({"lib"}),
        "recorded": ImportStep(modules=["lib"], statement=["lib"]),
        "patches": [Replacement("other", namespace, "f", "original", "library's")],
    }
    on_mismatch = Mock()
    warm = [LoadedStep(**empty | own)]
    PreloadedImports(warm, (), on_mismatch, Mock()).on_request(["lib"], sys._getframe())
    assert (namespace["f"], on_mismatch.call_count) == (after, mismatches)
