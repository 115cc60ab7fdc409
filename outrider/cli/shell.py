"""The `outrider` command: finds its commands by entry point and shows them in groups.

Packages register commands under the entry-point group `outrider.commands`. A command's module is
imported only when the command is used, so that `outrider inspect` does not load what it does not
need. Every expected error is one line on standard error and exit status 2.
"""

import atexit
import contextlib
import gc
import os
import sys
from typing import Final, NoReturn
lazy from importlib.metadata import EntryPoint, entry_points

from outrider import __version__
from outrider.base.command_line.escapes import visible_output
from outrider.base.errors import OutriderError
from outrider.own_packages import PACKAGES, claim_packages

#: Commands that control the terminal themselves, or pass on the output of a program.
RAW: Final = frozenset({"run", "top"})
#: Commands whose exit status tells a service manager whether to start them again.
SERVICES: Final = frozenset({"witness", "deliver"})
#: Commands that answer within a second, of which garbage collections would take a tenth.
BRIEF: Final = frozenset({"inspect", "explain"})


try:
    import click
except ImportError as error:  # installed with --no-deps, for the SDK alone
    sys.exit(f"outrider: the command line needs the package click: {error}")

#: The help: group -> command -> what it does. Related commands may share a line. All of it fits a
#: terminal of 80 x 24 characters.
GROUPS: Final[dict[str, dict[str, str]]] = {
    "Start here": {
        "why, inspect": "Show where a job hangs; find faults in logs",
        "explain": "Explain an Xid, an NCCL error or a fault class",
        "run, check-resume": "Start and restart a job; test its resume",
        "save, snapshots": "Save a job now; list, export or roll back",
    },
    "Operate": {
        "status, top": "Show the state of the cluster, once or live",
        "incidents, report": "List or show incidents; sum up a week",
        "ack, false-alarm": "Acknowledge an incident; close it as wrong",
        "approve, release": "Approve actions; return a node to service",
        "restart, move": "Restart a job; move its ranks off a node",
        "maintenance": "Take no action for a node or job for a while",
        "pause, resume": "Stop all automatic actions; allow them again",
        "check-nodes": "Test idle GPUs and links; name the bad nodes",
    },
    "Set up": {
        "up, agent, witness": "Run a site on one machine; an agent; a witness",
        "config, topology": "Write or check settings; show networks",
        "enroll, deliver": "Issue node credentials; send webhooks, alerts",
        "doctor, test": "Check this node's settings; send a test alert",
        "generate, plan": "Write rules, dashboards; compute MTBF, spares",
    },
    "Develop": {
        "replay, simulate": "Run the detector on a trace or a virtual fleet",
        "drill": "Break a real job, and check that it recovers",
    },
}
#: What `outrider generate` writes. They are registered like the other commands.
GENERATORS: Final[dict[str, str]] = {
    "rules": "Prometheus rules and the Alertmanager configuration",
    "dashboards": "Grafana dashboards, as files or sent to a server",
    "targets": "Lists of Outrider's services for Prometheus to scrape",
    "runbooks": "A runbook page for each fault class",
    "configuration": "The reference of all configuration keys",
    "reference": "The references of commands, metrics and configuration keys",
    "man": "A manual page for each command",
}
#: Commands for troubleshooting and for the chart, which the help lists without a description.
MORE: Final = (
    "audit",
    "explain-incident",
    "export",
    "in-cluster",
    "journal",
    "outbox",
    "would-have",
)
#: Heading of commands that other packages register.
OTHER: Final = "Other"


def find_entry_points() -> dict[str, EntryPoint]:
    """Return all registered commands by name."""
    return {point.name: point for point in entry_points(group="outrider.commands")}


def load_command(name: str) -> click.Command | None:
    """Import a registered command; None if there is none of that name.

    Raises:
        OutriderError: a package that it needs is not installed, or it is not a command.
    """
    point = find_entry_points().get(name)
    if point is None:
        return None
    try:
        command = point.load()
    except ImportError as error:
        raise OutriderError(f"{name}: {_import_problem(error)}") from None
    if not isinstance(command, click.Command):
        raise OutriderError(f"{name}: entry point {point.value} is not a command")
    return command


def _import_problem(error: ImportError) -> str:
    """Return why an import failed; only a whole package of others can be one that is missing."""
    top, _, below = (error.name or "").partition(".")
    is_foreign = top not in ("", "outrider", *PACKAGES)
    if isinstance(error, ModuleNotFoundError) and is_foreign and not below:
        return f"needs the package {top}, which is not installed for {sys.executable}"
    found = getattr(sys.modules.get(top), "__file__", None)
    return f"cannot be loaded: {error}" + (f" ({top} is {found})" if found else "")


class SuggestingGroup(click.Group):
    """A group that loads its commands on demand, and suggests one for a mistyped name."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the name of a command, the command, and its arguments."""
        name = args[0]
        is_name = not name.startswith("-") and not ctx.resilient_parsing
        if is_name and self.get_command(ctx, name) is None:
            raise click.NoSuchCommand(name, possibilities=self.list_commands(ctx), ctx=ctx)
        return super().resolve_command(ctx, args)


class MainGroup(SuggestingGroup):
    """The group of all commands: its own, and those registered as entry points."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands."""
        return sorted({*super().list_commands(ctx), *find_entry_points()} - GENERATORS.keys())

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the name of a command, the command, and its arguments."""
        if args[0] in GENERATORS and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean 'generate {args[0]}'?")
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a command by name."""
        if cmd_name in GENERATORS:
            return None
        return super().get_command(ctx, cmd_name) or load_command(cmd_name)

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help with one line for each command or pair of commands."""
        formatter.write(
            "Usage: outrider [--version] COMMAND [OPTIONS]   (COMMAND --help: options)\n"
        )
        formatter.write(f"{self.help}\n")
        formatter.write("Try it: outrider up --demo   Manual: docs/index.md in the repository\n")
        rows = [
            (group if index == 0 else "", names, text)
            for group, commands in self._groups(ctx).items()
            for index, (names, text) in enumerate(commands.items())
        ]
        group_width = max(len(group) for group, _, _ in rows)
        names_width = max(len(names) for _, names, _ in rows)
        for group, names, text in rows:
            formatter.write(f"{group:{group_width}}  {names:{names_width}}  {text}\n")
        formatter.write(f"More: {', '.join(MORE)}\n")

    def _groups(self, ctx: click.Context) -> dict[str, dict[str, str]]:
        grouped = {name for names in GROUPS.values() for line in names for name in line.split(", ")}
        other = [name for name in self.list_commands(ctx) if name not in {*grouped, *MORE}]
        if not other:
            return GROUPS
        return {**GROUPS, OTHER: {name: self._short_help(ctx, name) for name in other}}

    def _short_help(self, ctx: click.Context, name: str) -> str:
        try:
            command = self.get_command(ctx, name)
        except OutriderError as error:
            return f"({error})"
        return command.get_short_help_str() if command is not None else ""


class GeneratorGroup(SuggestingGroup):
    """The group `outrider generate`: commands that write files for other programs."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the generators."""
        return list(GENERATORS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a generator by name."""
        return load_command(cmd_name) if cmd_name in GENERATORS else None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the list of generators without importing them."""
        with formatter.section("Commands"):
            formatter.write_dl(list(GENERATORS.items()))


@click.group(
    cls=MainGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    help="Confirms faults in GPU training clusters by quorum, and brings jobs back.",
)
@click.version_option(__version__, prog_name="outrider")
def outrider() -> None:
    """Run the command line."""


@outrider.command("generate", cls=GeneratorGroup)
def generate() -> None:
    """Write files for Prometheus, Alertmanager, Grafana and your runbooks."""


def collect_rarely(new_objects: int = 10_000) -> None:
    """Collect garbage less often in this process, and not at its end.

    Imports make objects that stay. With Python's threshold of 700 and its last collection, visits
    to them take a sixth of the processor time of a short command or a service's start.
    """
    gc.set_threshold(new_objects)
    atexit.register(gc.freeze)


def main(arguments: list[str] | None = None) -> None:
    """Run the command line and exit.

    The status is 0 (fine), 1 (the command found what it looks for) or 2 (bad usage or input).
    """
    claim_packages()
    if "OUTRIDER_CHECK_RESUME" in os.environ:  # `outrider run` must not fence the real job
        from outrider.protocol.resume_trace import isolate

        isolate(os.environ)
    given = sys.argv[1:] if arguments is None else arguments
    if arguments is None:
        collect_rarely(10_000 if BRIEF.isdisjoint(given[:1]) else 50_000)
    try:
        with visible_output() if RAW.isdisjoint(given[:1]) else contextlib.nullcontext():
            _run(arguments)
    finally:
        _flush_output()


def _flush_output() -> None:
    """Drop what a closed pipe does not take. Python would report it at its exit."""
    try:
        if sys.stdout is not None and not sys.stdout.closed:
            sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except OSError:
        pass  # Python reports a full disk at its exit


def _run(arguments: list[str] | None) -> NoReturn:
    try:
        status = outrider.main(arguments, prog_name="outrider", standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message())
        status = 0
    except click.Abort:
        click.echo("outrider: interrupted", err=True)
        status = 130
    except click.ClickException as error:
        click.echo(f"outrider: {error.format_message()}", err=True)
        status = 2
    except OutriderError as error:
        for line in str(error).splitlines():
            click.echo(f"outrider: {line}", err=True)
        status = 2
        if not SERVICES.isdisjoint((sys.argv[1:] if arguments is None else arguments)[:1]):
            from outrider.base.system.service_start import exit_status

            status = exit_status(error)
    except BrokenPipeError:
        sys.stderr.close()
        status = 141
    sys.exit(status if isinstance(status, int) else 0)


if __name__ == "__main__":
    main()
