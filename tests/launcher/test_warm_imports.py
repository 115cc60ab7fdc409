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

from outrider.launcher.imports.namespaces import Replacement
from outrider.launcher.imports.record import ImportRecord, ImportStep
from outrider.launcher.imports.warm_modules import LoadedStep, WarmImports, WarmModules
from tests.support.launchers import Start, end, read_until

HEAD = "import os, sys\nsys.path.insert(1, os.path.abspath('site-packages'))\n"
#: The first attempt reports a step, which spares these tests torch, and fails when it is told to.
TAIL = """
import json
warm = [name for name, module in sys.modules.items() if name.startswith("lib_")
        and module.PID != os.getpid()]
sys.stdout.write(json.dumps([result, sorted(warm)]) + "\\n")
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
        text = f"import os, sys\nPID = os.getpid()\n{code}\n"
        (folder / "site-packages" / f"lib_{name}.py").write_text(text)


class Job:
    """A job whose second attempt is prepared."""

    def __init__(self, start: Start, script: str, *options: str) -> None:
        script = HEAD + textwrap.dedent(script) + TAIL
        self._process = start(script, "--max-restarts=1", "--no-prefix", *options)
        self.log = read_until(self._process, PREPARED)

    def restart(self) -> list[list]:
        """Return the result and the warm libraries of each rank and attempt."""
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


@pytest.mark.real
def test_variables_order_seeds_and_patches_act_as_under_python(start: Start, tmp_path: Path):
    install(
        tmp_path,
        early="VALUE = os.getenv('MODE')\nos.environ['OWN'] = 'library'\ndef f(): return 1",
        late="VALUE = os.getenv('MODE')\nLIMIT = 1",
        patches="import lib_early\nlib_early.f = lambda: 2",
        copies="from lib_late import LIMIT",
        draws="import random\nVALUE = random.random()",
        seeds="import random, lib_below\nrandom.seed(2)",
        below="",
        above="import lib_seeds",
        logs="import logging\nlogging.basicConfig(level=10)",
        signals="import signal\nsignal.signal(signal.SIGTERM, print)",
        plugin="import own\nVALUE = own.VALUE",
    )
    (tmp_path / "own.py").write_text("import os\nVALUE = os.getpid()")
    script = """
        import logging, random, signal
        result = [os.getenv("MODE"), os.getenv("OWN")]
        os.environ["OWN"] = "script"
        import lib_early
        os.environ["MODE"] = "fast"
        import lib_late
        result += [lib_early.VALUE, lib_late.VALUE, os.environ["OWN"], lib_early.f()]
        import lib_patches
        lib_late.LIMIT = 5
        import lib_copies
        random.seed(1)
        import lib_draws
        result += [lib_early.f(), lib_copies.LIMIT, lib_draws.VALUE, random.random()]
        result += [logging.root.level]
        import lib_above, lib_logs, lib_signals, lib_plugin
        result += [random.random(), signal.getsignal(signal.SIGTERM) is print]
        result += [lib_plugin.VALUE == os.getpid()]
    """
    job = Job(start, script)
    (first, _), (second, warm) = job.restart()
    assert first == second == under_python(tmp_path)
    assert warm == ["lib_below", "lib_early", "lib_late", "lib_patches"]
    assert "lib_copies uses lib_late.LIMIT, which was changed before" in job.log
    assert "the restart took" not in job.log, "the second attempt has made no step"


@pytest.mark.slow
@pytest.mark.real
def test_module_that_depends_on_its_rank_is_imported_by_each(start: Start, tmp_path: Path):
    install(
        tmp_path,
        reads="import lib_plain\nVALUE = os.environ.get('RANK')",
        scans="VALUE = [v for k, v in os.environ.items() if k.startswith('LOCAL_RANK')][0]",
        copies="ALL = dict(os.environ)",
        device="VALUE = os.getenv('DEVICE')",
        thread="from threading import *\nThread(target=Event().wait, daemon=True).start()",
        plain="OPTIONS = [k for k, v in os.environ.items() if k.startswith('PLAIN_')]",
    )
    script = """
        import lib_reads, lib_scans, lib_copies, lib_thread
        os.environ["DEVICE"] = os.environ["LOCAL_RANK"]
        import lib_device
        result = [lib_reads.VALUE, lib_scans.VALUE, lib_copies.ALL["RANK"], lib_device.VALUE]
    """
    results = Job(start, script, "--nproc-per-node=2").restart()
    restarted = [[values, warm] for values, warm in results if warm]
    assert sorted(restarted) == [[[rank] * 4, ["lib_plain"]] for rank in "01"]


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize("rank_is_known", [False, True])
def test_module_that_opens_a_device_is_imported_by_each_rank(start, tmp_path, rank_is_known):
    """Once a rank may have opened its device, only the warm process can see that."""
    install(tmp_path, plain="", device="DEVICE = open('/dev/zero')")
    script = f"result = {rank_is_known} and os.environ['RANK']\nimport lib_plain, lib_device"
    job = Job(start, script)
    assert job.restart()[1][1] == ["lib_plain"]
    assert "keeps /dev/zero open" in job.log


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
        ("VALUE = 1", "sys.path.insert(0, os.path.abspath('other'))"),
    ],
)
def test_rank_starts_cold_if_an_import_has_other_conditions(start, tmp_path, library, before):
    install(tmp_path, a=library)
    (tmp_path / "other").mkdir()
    (tmp_path / "other/lib_a.py").write_text("import os\nPID, VALUE = os.getpid(), 2")
    job = Job(start, f"if os.path.exists('flag'): {before}\nimport lib_a\nresult = lib_a.VALUE")
    (tmp_path / "flag").touch()
    assert job.restart()[1] == [under_python(tmp_path), []]
    assert "the script starts again without them" in job.log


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
    ("change", "value"),
    [("os.chdir('site-packages')", "os.getcwd()"), ("sys.argv.append('-x')", "sys.argv[1:]")],
)
def test_import_after_a_change_of_its_surroundings_is_repeated(start, tmp_path, change, value):
    install(tmp_path, before="", after=f"VALUE = {value}")
    script = f"import lib_before\n{change}\nimport lib_after\nresult = lib_after.VALUE"
    assert Job(start, script).restart()[1] == [under_python(tmp_path), ["lib_before"]]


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
    )
    script = f"""
        import warnings
        {before}
        import lib_a
        warnings.filterwarnings("error", "between")
        import lib_again
        with warnings.catch_warnings():
            import lib_caught
        if not os.path.exists("flag"):
            import lib_skipped
        import lib_outer
        result = list(map(str, warnings.filters))
        import lib_resets
        result += map(str, warnings.filters)
    """
    job = Job(start, script)
    (tmp_path / "flag").touch()
    second, warm = job.restart()[1]
    assert second == under_python(tmp_path)
    assert len(warm) == 6 and "lib_outer" not in warm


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
    assert job.restart()[1] == [under_python(tmp_path), ["lib_a", "lib_b"]]


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "warm"),
    [
        ("sys.stderr = io.StringIO()", ["lib_before"]),
        ("import lib_wraps", ["lib_before"]),
        ("if os.path.exists('flag'): sys.stderr = io.StringIO()", ["lib_a", "lib_before"]),
    ],
)
def test_library_logs_to_a_stream_that_was_replaced_before(start, tmp_path, change, warm):
    install(tmp_path, before="", wraps="import io\nsys.stderr = io.StringIO()", a=LOGGING_LIBRARY)
    script = f"""
        import io, lib_before
        {change}
        import lib_a
        lib_a.LOG.error("text")
        result = getattr(sys.stderr, "getvalue", str)()
        sys.stderr = sys.__stderr__
    """
    job = Job(start, script)
    (tmp_path / "flag").touch()
    assert job.restart()[1] == ["text\n", warm]


@pytest.mark.real
@pytest.mark.slow
def test_other_threads_do_not_keep_a_module_from_being_warm(start: Start, tmp_path: Path) -> None:
    install(tmp_path, a="getattr(sys.modules['__main__'], 'meanwhile', int)()")
    script = """
        import socket, threading
        go, sockets = threading.Event(), []
        threading.Thread(target=threading.Event().wait, daemon=True).start()
        thread = threading.Thread(target=lambda: go.wait() and sockets.append(socket.socket()))
        thread.start()
        def meanwhile():
            go.set()
            thread.join()
        import lib_a
        result = go.set()
    """
    assert Job(start, script).restart()[1][1] == ["lib_a"]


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
        os.environ.update(HF_TOKEN="hidden", TOKENIZERS_PARALLELISM="false")
        import lib_a, lib_b, glob
        folder = os.path.dirname(os.environ["OUTRIDER_LAUNCHER_NOTES"])
        paths = [p for p in glob.glob(folder + "/*") if "-imports-" in os.path.realpath(p)]
        result = [lib_b.VALUE, open(paths[0]).read()]
    """
    ((_, record), _), ((token, _), warm) = Job(start, script).restart()
    assert (token, warm) == ("hidden", ["lib_a"])
    variables = [step.variables for step in ImportRecord.decode(record.encode()).steps]
    assert "hidden" not in record and {"TOKENIZERS_PARALLELISM": "false"} in variables


@pytest.mark.real
@pytest.mark.slow
def test_torch_is_warm_with_the_scripts_variables_seeds_and_defaults(start, tmp_path):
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


@pytest.mark.parametrize("differs_in", ["time", "size", "inode"])
def test_a_library_file_that_differs_in_one_attribute_is_noticed(tmp_path, differs_in):
    library = tmp_path / "lib.py"
    library.write_text("VALUE = 1")
    os.utime(library, ns=(0, 0))
    warm = WarmModules([], {}, [str(library)], Mock())
    assert warm.changed_file() == ""
    written = tmp_path / "new.py" if differs_in == "inode" else library
    written.write_text("VALUE = 22" if differs_in == "size" else "VALUE = 2")
    os.utime(written, (0, int(differs_in == "time")))
    written.replace(library)
    assert warm.changed_file() == str(library)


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
        "filters": Mock(),
    }
    on_mismatch = Mock()
    warm = WarmModules([LoadedStep(**empty | own)], {}, [], Mock())
    WarmImports(warm, (), on_mismatch, Mock()).on_request(["lib"], sys._getframe())
    assert (namespace["f"], on_mismatch.call_count) == (after, mismatches)
