"""The temporary folder in which the command runs, and the environment that leads it there."""

import contextlib
import os
import shutil
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import outrider
from outrider.base.errors import InputError
from outrider.protocol import resume_trace

PLACEHOLDER: Final = "{scratch}"
_COMPILED: Final = ("torchinductor", "__pycache__")
#: They describe an attempt of the real job, if the check is run from its environment.
_ATTEMPT_VARIABLES: Final = (
    "OUTRIDER_ATTEMPT",
    "OUTRIDER_FENCE",
    "OUTRIDER_SLOT",
    "OUTRIDER_CONTINUE",
)
#: Where libraries keep downloads and compiled kernels: variables, and defaults of some.
_DEFAULT_CACHES: Final = {
    "XDG_CACHE_HOME": "~/.cache",
    "TRITON_CACHE_DIR": "~/.triton",
    "CUDA_CACHE_PATH": "~/.nv",
    "MPLCONFIGDIR": "~/.config/matplotlib",
}
_CACHE_VARIABLES: Final = (
    *_DEFAULT_CACHES,
    *("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME", "TORCH_EXTENSIONS_DIR"),
    *("TORCHINDUCTOR_CACHE_DIR", "PYTHONPYCACHEPREFIX", "UV_CACHE_DIR"),
)
#: Python imports it at start-up. It loads this package by its path, since the script may have an
#: environment of its own, and then the `sitecustomize` that it hides.
_SITECUSTOMIZE: Final = """\
import importlib.machinery, importlib.util, os, sys

def _load(spec):
    sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])

if sys.version_info >= (3, 15):
    _load(importlib.util.spec_from_file_location("outrider", {package!r}))
    importlib.import_module("outrider.sdk.probe.startup").install()
else:
    sys.stderr.write(
        "outrider: check-resume needs Python 3.15, so it cannot see into %s (%d.%d)\\n"
        % (sys.executable, sys.version_info[0], sys.version_info[1])
    )
_others = [path for path in sys.path if path != os.path.dirname(__file__)]
_hidden = importlib.machinery.PathFinder.find_spec("sitecustomize", _others)
if _hidden:
    _load(_hidden)
"""


class Scratch:
    """The check's files.

    Args:
        folder: an empty one.
        outputs: relative paths at which the script finds none of the user's files.

    Raises:
        InputError: an output is absolute, or contains the working directory.
    """

    def __init__(self, folder: Path, outputs: Sequence[str]) -> None:
        self.folder = folder.resolve()
        self._real = Path.cwd()
        self._outputs = [Path(os.path.abspath(output)) for output in outputs]
        for given, output in zip(outputs, self._outputs, strict=True):
            if os.path.isabs(given) or self._real.is_relative_to(output):
                raise InputError(
                    f"{given} is absolute or contains the working directory; give the script "
                    f"{PLACEHOLDER} in its place",
                    key="--output",
                )
        self._jobs = 0
        self._temporary = self.folder / "tmp"
        self._python = self.folder / "python"
        self._temporary.mkdir()
        self._python.mkdir()
        source = _SITECUSTOMIZE.format(package=outrider.__file__)
        (self._python / "sitecustomize.py").write_text(source)

    @property
    def working(self) -> Path:
        """The working directory of the present job."""
        return self._mirrored(self._real)

    @property
    def _output(self) -> Path:
        return self.folder / f"output-{self._jobs}"

    @property
    def outputs(self) -> list[str]:
        """The folders in which the present job's files appear."""
        return [str(self._output), str(self._mirrored(Path("/")))]

    def reset(self) -> None:
        """Prepare a new job: remove what earlier ones have written, except for compiled kernels.

        Each job has other paths, so state that holds one, such as a logger's numbered folder,
        differs between the undisturbed runs and is not compared.
        """
        self._jobs += 1
        for entry in {*self.folder.iterdir(), *self._temporary.iterdir()}:
            if entry.is_symlink() or not entry.is_dir():
                entry.unlink()
            elif entry not in (self._temporary, self._python) and "inductor" not in entry.name:
                shutil.rmtree(entry)
        self._output.mkdir()
        self._mirror_working_directory()

    def fill_in(self, command: Sequence[str]) -> list[str]:
        """Return a command with the output folder in place of its placeholder."""
        return [word.replace(PLACEHOLDER, str(self._output)) for word in command]

    def shorten(self, text: str) -> str:
        """Return a text with the paths that the user knows in place of the temporary ones."""
        text = text.replace(str(self._output), PLACEHOLDER).replace(f"{self.working}/", "")
        for levels, parent in enumerate(self._real.parents, 1):
            text = text.replace(f"{self._mirrored(parent)}/", "../" * levels)
        return text.replace(str(self._temporary), "$TMPDIR")

    def environment(self, *, is_deterministic: bool) -> dict[str, str]:
        """Return the variables of the command."""
        table = {
            name: value for name, value in os.environ.items() if name not in _ATTEMPT_VARIABLES
        }
        table |= {
            resume_trace.VARIABLE: str(self.folder),
            "PWD": str(self.working),
            "TMPDIR": str(self._temporary),
            "PYTHONPATH": ":".join(filter(None, [str(self._python), table.get("PYTHONPATH")])),
        }
        if is_deterministic:  # cuBLAS needs it; see torch's notes on reproducibility
            table.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        table.setdefault("WANDB_MODE", "disabled")
        for name, default in _DEFAULT_CACHES.items():
            if not os.path.isdir(os.path.expanduser(table.get(name, default))):
                table[name] = str(self._python / name)  # the script may not create the real one
        resume_trace.isolate(table)
        return table

    def caches(self) -> list[str]:
        """Return the folders to which libraries and drivers may write."""
        named = filter(None, map(os.environ.get, _CACHE_VARIABLES))
        paths = [
            os.path.realpath(os.path.expanduser(path))
            for path in (*_DEFAULT_CACHES.values(), *named)
        ]
        return ["/dev", "/proc", *(path for path in paths if not self._real.is_relative_to(path))]

    def file_sizes(self) -> dict[Path, int]:
        """Return the size of each file that the script has written."""
        sizes = {}
        for top in (*self.outputs, str(self._temporary)):
            for folder, below, names in os.walk(top):
                below[:] = [name for name in below if not name.startswith(_COMPILED)]
                for path in (Path(folder, name) for name in names):
                    with contextlib.suppress(FileNotFoundError):
                        if stat.S_ISREG((status := path.lstat()).st_mode):
                            sizes[path] = status.st_size
        return sizes

    def _mirrored(self, real: Path) -> Path:
        return self.folder / f"files-{self._jobs}" / real.relative_to(real.anchor)

    def _mirror_working_directory(self) -> None:
        """Make a folder from which relative paths lead to the same files as from the present one.

        It and its parents have a symbolic link for each real entry but the outputs. What the script
        creates beside the links stays in the scratch folder.
        """
        ends = (self._real, *self._outputs)
        folders = {path for end in ends for path in (end, *end.parents) if path.is_dir()}
        for folder in folders:  # before any link exists, through which one could be made
            self._mirrored(folder).mkdir(parents=True, exist_ok=True)
        for folder in folders:
            if not any(map(folder.is_relative_to, self._outputs)):
                with contextlib.suppress(PermissionError):
                    for entry in set(folder.iterdir()).difference(folders, self._outputs):
                        self._mirrored(entry).symlink_to(entry)
