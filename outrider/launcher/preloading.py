"""Choose the modules that the warm process loads, from the source of the script.

Libraries read variables when they are imported. So a module is loaded early only if nothing that
runs before its import can set one. The project's own modules are read, never loaded: they may
change between two attempts.
"""

import ast
import os
import re
import sys
import sysconfig
from collections.abc import Iterator
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, NamedTuple

#: Modules that nearly every script needs, and that take seconds to import. The first optimizer
#: imports `torch._dynamo`.
TORCH: Final = (
    "torch",
    "torch.distributed",
    "torch.nn.parallel",
    "torch._dynamo",
    "outrider.sdk.automatic_steps",
)
#: Variables that parts of torch read when they are imported, which may be after `import torch`.
READ_AT_IMPORT: Final = re.compile(
    r"OMP_|MKL_|OPENBLAS_|KMP_|GOMP_|TORCH_LOGS|TORCHDYNAMO_|TORCHINDUCTOR_|PYTORCH_JIT|LD_"
)
#: Packages that import torch when they are imported, and those that do so later.
_LOAD_TORCH: Final = frozenset({"torch", "accelerate", "lightning", "deepspeed", "megatron"})
_NEED_TORCH: Final = _LOAD_TORCH | {"transformers", "outrider"}
#: Functions that are often called between imports, and set no variable.
_HARMLESS_CALLS: Final = frozenset(
    {"getLogger", "filterwarnings", "simplefilter", "getenv", "print", "TypeVar", "Path", "field"}
)


class Preload(NamedTuple):
    """The modules to load. `obstacle`: the line that keeps torch from being one; empty: none."""

    modules: tuple[str, ...]
    obstacle: str = ""


def modules_to_preload(target: str, *, is_module: bool = False) -> Preload:
    """Return the installed modules that a script, or a module as with `-m`, imports first."""
    reader = _read_program(target, is_module=is_module)
    names = tuple(reader.names)
    if reader.sets_late:
        return Preload((), reader.sets_late if reader.needs_torch else "")
    loads_torch = any(name.partition(".")[0] in _LOAD_TORCH for name in names)
    if reader.obstacle and not loads_torch:
        return Preload(names, reader.obstacle if reader.needs_torch else "")
    if reader.needs_torch and reader.is_installed("torch"):
        names += TORCH
    return Preload(tuple(dict.fromkeys(names)))


def project_files(target: str, *, is_module: bool = False) -> list[Path]:
    """Return a script's file, and those of the project's own modules that it imports at its top."""
    return sorted(_read_program(target, is_module=is_module, reads_all=True).files)


def _read_program(target: str, *, is_module: bool, reads_all: bool = False) -> "_ImportReader":
    if is_module:
        reader = _ImportReader(Path.cwd(), target.partition(".")[0], reads_all=reads_all)
        reader.read_module(f"{target}.__main__")
    else:
        reader = _ImportReader(Path(target).resolve().parent, reads_all=reads_all)
        reader.read_file(Path(target), package="")
    return reader


class _ImportReader:
    """Follows imports in the order in which they run, up to the first possible effect.

    Args:
        reads_all: continue after that effect.

    Attributes:
        files: those that were read.
        names: the installed modules until then.
        obstacle: file and line of that effect.
        sets_late: file and line that name a variable of `READ_AT_IMPORT`.
    """

    def __init__(self, folder: Path, own: str = "", *, reads_all: bool = False) -> None:
        self._reads_all = reads_all
        self._folder = folder
        self._own = own
        self.files: set[Path] = set()
        self.names: dict[str, None] = {}
        self.obstacle = ""
        self.sets_late = ""
        self.needs_torch = False

    def read_module(self, name: str) -> bool:
        """Read a module of the project and its packages; return whether there is source."""
        folders = [str(self._folder), *sys.path]
        parts = name.split(".")
        for count, part in enumerate(parts, start=1):
            spec = PathFinder.find_spec(part, folders)
            if spec is None:
                return count > 1  # the rest names an attribute
            folders = list(spec.submodule_search_locations or ())
            if spec.origin is not None:
                if not spec.origin.endswith(".py"):
                    return False
                self.read_file(Path(spec.origin), ".".join(parts[: count - (not folders)]))
        return True

    def read_file(self, path: Path, package: str) -> None:
        if path in self.files:
            return
        self.files.add(path)
        try:
            tree = ast.parse(path.read_bytes())
        except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):
            self.obstacle = self.obstacle or path.name  # the rank shows the error
            return
        self.needs_torch |= any(
            name.partition(".")[0] in _NEED_TORCH
            for node in ast.walk(tree)
            for name in _imported(node, package)
        )
        for statement in tree.body:
            for node in _run_at_import(statement):
                location = f"{path.name}:{getattr(node, 'lineno', statement.lineno)}"
                if READ_AT_IMPORT.match(_variable_set(node)):
                    self.sets_late = self.sets_late or location
                if self.obstacle and not self._reads_all:
                    continue
                if _has_effect(node) or not self._follow(node, package, certain=node is statement):
                    self.obstacle = self.obstacle or location

    def _follow(self, node: ast.AST, package: str, *, certain: bool) -> bool:
        """Note what a node imports; return False if its effect is unknown."""
        for index, name in enumerate(_imported(node, package)):
            top = name.partition(".")[0]
            if top in ("__future__", "__main__", "outrider", *sys.builtin_module_names):
                continue
            if not self.is_installed(top):
                if not self.read_module(name):
                    return False
            elif not certain and top not in {*sys.stdlib_module_names, *_NEED_TORCH}:
                return False
            elif certain and not self.obstacle and (isinstance(node, ast.Import) or not index):
                self.names[name] = None
        return True

    def is_installed(self, top: str) -> bool:
        """Return whether a package belongs to Python or a library, and not to the project."""
        spec = PathFinder.find_spec(top, [str(self._folder), *sys.path]) if top else None
        if spec is None or top == self._own:
            return False
        locations = list(spec.submodule_search_locations or ())
        folder = Path(locations[0] if locations else spec.origin or "").parent
        return folder != self._folder and (
            top == "torch"
            or folder.name in ("site-packages", "dist-packages", "lib-dynload")
            or os.path.realpath(folder) == os.path.realpath(sysconfig.get_path("stdlib"))
            or any(folder.glob(f"{top}-*.dist-info"))
        )


def _imported(node: ast.AST, package: str) -> list[str]:
    """Return the modules that a statement imports; after `from`, also those that it may."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if not isinstance(node, ast.ImportFrom):
        return []
    parts = package.split(".")
    above = parts[: len(parts) + 1 - node.level] if node.level else []
    base = ".".join(filter(None, [*above, node.module]))
    return [base, *(f"{base}.{alias.name}" for alias in node.names)]


def _run_at_import(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and those within it in the source's order, without functions."""
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _run_at_import(child)


def _has_effect(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name not in _HARMLESS_CALLS
        case ast.Call() | ast.AugAssign():
            return True
        case ast.Subscript(ctx=context) | ast.Attribute(ctx=context):
            return not isinstance(context, ast.Load)
        case _:
            return False


def _variable_set(node: ast.AST) -> str:
    """Return the name that a node puts into `os.environ`, if it is spelled out."""
    match node:
        case ast.Subscript(value=ast.Attribute(attr="environ"), slice=ast.Constant(str(name))):
            return name
        case ast.Call(func=ast.Attribute(attr="setdefault"), args=[ast.Constant(str(name)), *_]):
            return name
        case _:
            return ""
