"""The command `outrider inspect`: parse options, read and analyze the input, print the result."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from detectors.inspect.answer import Answer
from detectors.inspect.context import Context, load_context
from detectors.inspect.history.options import HistoryOptions, history_options
from detectors.inspect.input.kinds import KINDS
from detectors.inspect.input.opening import Inputs, open_inputs
from detectors.inspect.input.spool import InputSpool
from detectors.inspect.internal_errors import describe_bug
from detectors.inspect.output.progress import reading_progress, track_opening
from detectors.inspect.output.terminal_text import print_answer
from detectors.inspect.pipeline import answer_for
from outrider.base.command_line.options import config_option
from outrider.base.command_line.warnings import warn
from outrider.base.errors import InputError, OutriderError
from outrider.base.unknown_keys import quiet
from outrider.base.user_text import on_one_line

#: Files that are named as skipped.
_SKIPPED_SHOWN: Final = 5


@click.command()
@click.argument("files", nargs=-1, type=click.Path(path_type=Path))
@click.option(
    "--kind", type=click.Choice(list(KINDS)), help="Kind of the files; guessed if not given."
)
@click.option(
    "--context",
    "context_file",
    type=click.Path(path_type=Path),
    help="JSON file with additional information about the site.",
)
@config_option
@click.option("--all", "show_all", is_flag=True, help="Show findings with response `ignore` too.")
@click.option("--json", "as_json", is_flag=True, help="Print each finding as one line of JSON.")
@click.option("--outcomes", is_flag=True, help="With --json, add a line with each job's outcome.")
@click.option("--verbose", is_flag=True, help="Explain why findings were dropped or ranked lower.")
@click.option(
    "--share",
    is_flag=True,
    help="Print an excerpt for a bug report, with only what is known to be public.",
)
@history_options
def inspect(
    files: tuple[Path, ...],
    kind: str | None,
    context_file: Path | None,
    config: Path | None,
    show_all: bool,
    as_json: bool,
    outcomes: bool,
    verbose: bool,
    share: bool,
    **of_history: Any,
) -> int:
    """Find incidents in logs, dumps, metrics pages, traces and Prometheus.

    FILES are files, folders, tar or zip archives, or - for standard input; they may be compressed
    with gzip, bzip2, xz or zstd. Section [catalogue] of the configuration overrides codes and
    messages, and [detection] sets the limits for GPUs, loss and step time. The exit status is 0 if
    everything was read and is healthy, 1 if a finding needs attention, and 2 if a file cannot be
    read or is not understood. Weights, notes and other files in a folder that are no logs are
    skipped and named. Lines that report something serious but cannot be read in full count as a
    finding.

    With --prometheus, or with saved query_range responses as FILES, it lists the incidents of that
    time by date, with what Outrider would have done. Section [prometheus] has further settings.
    """
    past = HistoryOptions(**of_history)
    past.check(has_files=bool(files))
    names = [str(file) for file in files] or ["the store"]
    try:
        context = _load_context(context_file, config, verbose=verbose and not share)
        spool = click.get_current_context().with_resource(InputSpool())
        inputs = open_inputs(files, kind, context, spool, track_opening)
        if not share:
            _print_skipped(inputs)
        is_history = inputs.by_kind.keys() <= {"query_range"}
        if share and (as_json or is_history):
            raise InputError("--share is for logs and reports, and cannot be combined with --json")
        if is_history:
            from detectors.inspect.history.command import inspect_history

            return inspect_history(
                inputs.sources,
                past,
                config,
                context,
                is_complete=not inputs.missed,
                show_all=show_all,
                as_json=as_json,
            )
        if past.wants_jobs:
            raise InputError(
                "sacct's jobs need --prometheus, or only answers of query_range as files"
            )
        for source in inputs.sources:
            source.note = quiet if share else warn
        with reading_progress(inputs.sources) as progress:
            answer = answer_for(inputs, context, spool, progress)
        for job in answer.jobs if as_json and outcomes else ():
            click.echo(json.dumps(job.to_json(), ensure_ascii=False))
        return _print(answer, context, show_all=show_all, as_json=as_json, share=share)
    except OutriderError, click.ClickException, click.Abort, BrokenPipeError:
        raise
    except OSError as error:
        name = error.filename or names[0]
        raise InputError(f"cannot be read: {error.strerror or error}", file=name) from None
    except Exception as error:
        listed = ", ".join(names[:3]) + (" .." if len(files) > 3 else "")
        _print_message(describe_bug(listed, kind or "any kind", error))
        return 2


def _load_context(context_file: Path | None, config: Path | None, *, verbose: bool) -> Context:
    context = load_context(context_file, warn)
    if verbose:
        context = replace(context, explain=lambda text: _print_message(on_one_line(text)))
    if config is None:
        return context
    from outrider.config.catalogue import CatalogueSection
    from outrider.config.site import read_config, site_policy

    site = read_config(config)
    return replace(context, overrides=site.get(CatalogueSection), reading_limits=site_policy(site))


def _print(answer: Answer, context: Context, *, show_all: bool, as_json: bool, share: bool) -> int:
    """Print an answer, and return its exit status.

    Raises:
        InputError: the answer is that the input was not understood.
    """
    if share:  # nothing else is printed: people copy standard error along with the excerpt
        from detectors.inspect.output.share import excerpt

        click.echo("\n".join(map(on_one_line, excerpt(answer, context))))
        return answer.exit_status
    for failure in answer.failures:
        _print_message(failure)
    if as_json:
        for found in answer.shown(show_all=show_all):
            click.echo(json.dumps(found.to_json(), ensure_ascii=False))
    else:
        print_answer(answer, show_all=show_all)
    if answer.abstention is not None:
        if answer.exit_status == 2:
            raise answer.abstention
        _print_message(f"the newest attempt: {answer.abstention}")
    return answer.exit_status


def _print_skipped(inputs: Inputs) -> None:
    for error in inputs.skipped[:_SKIPPED_SHOWN]:
        _print_message(f"skipped: {error}")
    if len(inputs.skipped) > _SKIPPED_SHOWN:
        _print_message(f"skipped {len(inputs.skipped) - _SKIPPED_SHOWN} more")


def _print_message(text: str) -> None:
    click.echo(f"outrider: {text}", err=True)
