"""Note what an import does to named loggers, undo it, and repeat it in a rank.

The root logger is not among them: a module that configures it is left to the ranks.
"""

import logging
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from outrider.launcher.imports.hooks import with_packages

_MANAGER: Final[Any] = logging.root.manager


class Settings(NamedTuple):
    """The attributes of a logger that code configures, with the values of a new one."""

    level: int = logging.NOTSET
    propagate: bool = True
    disabled: bool = False
    handlers: tuple[object, ...] = ()
    filters: tuple[object, ...] = ()


class Change(NamedTuple):
    """One of the `Settings` of a logger that has another value."""

    logger: logging.Logger
    setting: str
    old: Any
    new: Any

    @property
    def key(self) -> str:
        """Its name in an `ImportRecord`."""
        return f"{self.logger.name}:{self.setting}"

    @property
    def present(self) -> Any:
        """The value that the logger has now."""
        return getattr(_settings_of(self.logger), self.setting)


@dataclass(frozen=True, slots=True)
class LoggerChanges:
    """What an import has done to loggers. `created`: the names of those that are new."""

    created: list[str]
    changes: list[Change]

    def __bool__(self) -> bool:
        return bool(self.created or self.changes)


def logger_settings() -> dict[logging.Logger, Settings]:
    """Return the settings of all named loggers."""
    entries = list(_MANAGER.loggerDict.values())
    return {entry: _settings_of(entry) for entry in entries if isinstance(entry, logging.Logger)}


def logger_changes(before: Mapping[logging.Logger, Settings]) -> LoggerChanges:
    """Return what has changed since a call of `logger_settings`."""
    after = logger_settings()
    default = Settings()
    changes = [
        Change(logger, setting, old, new)
        for logger, settings in after.items()
        if settings != (earlier := before.get(logger, default))
        for setting, old, new in zip(Settings._fields, earlier, settings, strict=True)
        if old != new
    ]
    return LoggerChanges([logger.name for logger in after if logger not in before], changes)


class WarmLoggers:
    """Takes back what a warm process's imports have done to loggers, until a rank reaches them.

    Their loggers are also hidden until then, or until code asks for one by name, because
    `logging.config` disables all that exist.

    Args:
        imports: the changes, in the order in which they were made.
        recorded: the keys of the changes that imports have made in the recorded rank.
    """

    def __init__(self, imports: Sequence[LoggerChanges], recorded: Collection[str]) -> None:
        self._recorded = frozenset(recorded)
        self._stdout = sys.stdout
        self._stderr = sys.stderr
        for done in reversed(imports):
            for change in done.changes:
                _set(change.logger, change.setting, change.old)
        _MANAGER._clear_cache()
        created = [name for done in imports for name in done.created]
        self._hidden = {
            name: _MANAGER.loggerDict.pop(name) for name in created if name in _MANAGER.loggerDict
        }
        self._plain_get = _MANAGER.getLogger
        self._plain_clear = _MANAGER._clear_cache
        _MANAGER.getLogger = self._get
        _MANAGER._clear_cache = self._clear_cache

    def apply(self, done: LoggerChanges) -> None:
        """Repeat the changes of an import on top of what the script has configured."""
        self._reveal(done.created)
        changes = [change for change in done.changes if not self._yields_to_script(change)]
        for change in changes:
            value = change.new
            if isinstance(value, tuple):
                kept = [item for item in change.present if item in value or item not in change.old]
                added = [item for item in value if item not in (*change.old, *kept)]
                for item in added:
                    self._follow_streams(item)
                value = (*kept, *added)
            _set(change.logger, change.setting, value)
        if changes:
            # Without the lock of `logging`: `dictConfig` holds it, in any thread, while it imports.
            _clear_caches([*_MANAGER.loggerDict.values(), *self._hidden.values()])

    def _yields_to_script(self, change: Change) -> bool:
        """Return whether a change is a default that the library sets only if logging has none."""
        is_configured = change.present != change.old or change.logger.hasHandlers()
        return is_configured and change.key not in self._recorded

    def _follow_streams(self, handler: object) -> None:
        """Give a handler the streams of a rank that, unlike the recorded one, has replaced them."""
        if isinstance(handler, logging.StreamHandler):
            attributes = vars(handler)  # some classes look the stream up, in a property
            for old, new in ((self._stdout, sys.stdout), (self._stderr, sys.stderr)):
                if attributes.get("stream") is old and new is not old and new is not None:
                    attributes["stream"] = new
                    if getattr(attributes.get("flush"), "__self__", handler) is old:
                        del attributes["flush"]

    def _reveal(self, names: Iterable[str]) -> None:
        for name in names:
            for part in with_packages(name):
                if (logger := self._hidden.get(part)) is not None:
                    _MANAGER.loggerDict[part] = logger
                    self._hidden.pop(part, None)  # only now: another thread may ask for it

    def _get(self, name: str) -> Any:
        if self._hidden and isinstance(name, str):
            self._reveal([name])
        return self._plain_get(name)

    def _clear_cache(self) -> None:
        _clear_caches(list(self._hidden.values()))
        self._plain_clear()


def _clear_caches(entries: Iterable[object]) -> None:
    """Let loggers forget which levels are enabled. Placeholders have no cache."""
    for entry in entries:
        getattr(entry, "_cache", {}).clear()


def _settings_of(logger: logging.Logger) -> Settings:
    handlers = tuple(logger.handlers)
    filters = tuple(logger.filters)
    return Settings(logger.level, logger.propagate, logger.disabled, handlers, filters)


def _set(logger: logging.Logger, setting: str, value: object) -> None:
    setattr(logger, setting, list(value) if isinstance(value, tuple) else value)
