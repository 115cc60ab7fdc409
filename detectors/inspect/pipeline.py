"""Take opened files through the stages of `inspect`, which `docs/architecture.md` describes."""

from detectors.inspect.answer import Answer, Batch
from detectors.inspect.bugs import analyze_despite_bugs
from detectors.inspect.context import Context
from detectors.inspect.input.opening import Inputs
from detectors.inspect.kinds import KINDS, analyzer_of
from detectors.inspect.mixed import OtherLines
from detectors.inspect.sources import Progress
from detectors.inspect.unread import LineSample
from detectors.inspect.verdict import judge
from outrider.errors import InputError


def answer_for(inputs: Inputs, context: Context, progress: Progress) -> Answer:
    """Analyze all files, and return the answer about them."""
    for source in inputs.sources:
        source.on_progress(progress)
    batches = _analyze_kinds(inputs, context)
    verdict = judge(batches, context, is_kind_guessed=inputs.is_kind_guessed)
    failure_count = sum(len(batch.failures) for batch in batches)
    is_cut_off = any(source.is_cut_off for source in inputs.sources)
    return Answer(
        findings=verdict.findings,
        batches=batches,
        abstention=verdict.abstention,
        file_count=max(len(inputs.sources) - failure_count, 0),
        is_complete=not (inputs.skipped or failure_count or is_cut_off),
        is_kind_guessed=inputs.is_kind_guessed,
    )


def _analyze_kinds(inputs: Inputs, context: Context) -> list[Batch]:
    """Analyze the files of each kind. Lines of another kind in a file are an input of their own."""
    batches = {kind: Batch(kind, list(sources)) for kind, sources in inputs.by_kind.items()}
    for kind in dict.fromkeys(("metrics", "dump", "kmsg", *KINDS)):  # each may add to later ones
        if (batch := batches.get(kind)) is None:
            continue
        mixed = batch.sources if inputs.is_kind_guessed else []
        other_lines = {source: OtherLines(source, kind) for source in mixed}
        try:
            batch.findings, batch.failures = analyze_despite_bugs(
                analyzer_of(kind), kind, batch.sources, context
            )
        except InputError as error:
            if len(batches) == 1 and not any(lines.excerpt() for lines in other_lines.values()):
                raise
            batch.failures = [str(error)]
        for source, lines in other_lines.items():
            if (found := lines.excerpt()) is not None:
                other_kind, excerpt = found
                batches.setdefault(other_kind, Batch(other_kind, [])).sources.append(excerpt)
                source.unread.job = LineSample()  # they are read now
    return list(batches.values())
