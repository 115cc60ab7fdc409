"""Types of configured paths, and the rule for relative ones.

A relative path is relative to the folder of the configuration file, wherever the command or service
was started. A field is a `SitePath` (file or folder) or a `SiteProgram` (program or library; a name
without a slash is searched where the system looks for it). Files that another program opens (those
of `[[alerts.receivers]]`, for Alertmanager) and arguments of commands are neither.
"""

import os
import typing
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

_FILE: Final = "path"
_PROGRAM: Final = "program"
SitePath = Annotated[str, msgspec.Meta(extra={"outrider": _FILE})]
SiteProgram = Annotated[str, msgspec.Meta(extra={"outrider": _PROGRAM})]


def resolve_paths(value: Any, folder: Path) -> Any:
    """Return a section, or any value in it, with its relative paths joined to `folder`.

    Defaults are resolved as well; an empty path stays empty.
    """
    if isinstance(value, tuple):
        return tuple(resolve_paths(item, folder) for item in value)
    if not isinstance(value, msgspec.Struct):
        return value
    changed = {}
    for name, kind in path_fields(type(value)).items():
        before = getattr(value, name)
        after = resolve_paths(before, folder) if kind == "" else _resolve(before, kind, folder)
        if after != before:
            changed[name] = after
    return msgspec.structs.replace(value, **changed) if changed else value


@cache
def path_fields(struct: type[msgspec.Struct]) -> dict[str, str]:
    """Return the fields that contain paths.

    Returns:
        Field -> `path`, `program`, or an empty string for structs that have such fields themselves.
    """
    found = {}
    for field in msgspec.structs.fields(struct):
        types = [field.type]
        if typing.get_origin(field.type) is tuple:
            types += typing.get_args(field.type)
        for member_type in types:
            if (kind := path_kind(member_type)) is not None:
                found[field.name] = kind
    return found


def path_kind(annotation: Any) -> str | None:
    """Return what a type contains, as in `path_fields`; None if it contains no path."""
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        return "" if path_fields(annotation) else None
    extras = [
        meta.extra or {}
        for meta in getattr(annotation, "__metadata__", ())
        if isinstance(meta, msgspec.Meta)
    ]
    return next((extra["outrider"] for extra in extras if "outrider" in extra), None)


def _resolve(value: str | tuple[str, ...], kind: str, folder: Path) -> str | tuple[str, ...]:
    if isinstance(value, tuple):
        return tuple(str(_resolve(item, kind, folder)) for item in value)
    if not value or (kind == _PROGRAM and "/" not in value):
        return value
    return os.path.normpath(folder / value) if not os.path.isabs(value) else value
