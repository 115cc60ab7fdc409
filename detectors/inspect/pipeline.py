"""Run opened files through the stages of `inspect`: split, parse, find causes, rank, judge."""

from detectors.inspect.answer import Answer, FilesVerdict, JobOutcome
from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch, analyzer_of
from detectors.inspect.input.kinds import KINDS
from detectors.inspect.input.mixed_kinds import OtherLines
from detectors.inspect.input.opening import Inputs
from detectors.inspect.input.sources import Progress, Source
from detectors.inspect.input.spool import InputSpool
from detectors.inspect.internal_errors import analyze_despite_bugs
from detectors.inspect.verdict import judge, unjudged_scrapes
from outrider.base.errors import InputError


def answer_for(inputs: Inputs, context: Context, spool: InputSpool, progress: Progress) -> Answer:
    """Analyze all files, and return the answer about them.

    The files of machines are taken to be of the time of a single job's newest attempt. Among
    several jobs, each is judged by its own logs alone.
    """
    guessed = inputs.is_kind_guessed
    by_kind, of_machines = _analyze_machines(inputs, context, progress)
    jobs: list[JobOutcome] = []
    if "train_log" in by_kind:
        from detectors.inspect.train_log.jobs import split_jobs  # a kernel log needs none of it
        from detectors.inspect.train_log.outcomes import judge_job

        job_logs = split_jobs(by_kind["train_log"], spool, context.messages)
        beside = of_machines if len(job_logs) == 1 else []
        jobs = [
            judge_job(job, beside, context, progress, is_kind_guessed=guessed) for job in job_logs
        ]
    verdicts = [job.verdict if len(jobs) == 1 else _with_job_name(job) for job in jobs]
    if of_machines and len(jobs) != 1:
        verdicts.append(judge(of_machines, context, is_kind_guessed=guessed))
    analyzed = of_machines + [batch for job in jobs for batch in job.batches]
    failure_count = sum(len(batch.failures) for batch in analyzed)
    unjudged = unjudged_scrapes(analyzed, is_kind_guessed=guessed)
    for source in unjudged:
        source.note(f"{source.name}: has no series that Outrider knows, and was not judged")
    is_cut_off = any(source.is_cut_off for source in inputs.sources)
    return Answer(
        findings=[found for verdict in verdicts for found in verdict.findings],
        jobs=jobs,
        kinds=list(by_kind),
        batches=analyzed,
        abstentions=[verdict.abstention for verdict in verdicts if verdict.abstention],
        file_count=max(len(inputs.sources) - failure_count, 0),
        is_complete=not (inputs.missed or failure_count or is_cut_off or unjudged),
        is_kind_guessed=guessed,
    )


def _analyze_machines(
    inputs: Inputs, context: Context, progress: Progress
) -> tuple[dict[str, list[Source]], list[FileBatch]]:
    """Return the files by kind, and the results for all kinds but training logs.

    Lines of another kind in a file join that kind.
    """
    by_kind = {kind: list(sources) for kind, sources in inputs.by_kind.items()}
    batches: dict[str, FileBatch] = {}
    for kind in dict.fromkeys(("metrics", "dump", "kmsg", *KINDS)):  # each may add to later ones
        if kind == "train_log" or (sources := by_kind.get(kind)) is None:
            continue
        for source in sources:
            source.on_progress = progress
        other_lines = [OtherLines(source, kind) for source in sources if inputs.is_kind_guessed]
        try:
            batches[kind] = analyze_despite_bugs(analyzer_of(kind), kind, sources, context)
        except InputError as error:
            if len(by_kind) == 1 and not any(lines.excerpt() for lines in other_lines):
                raise
            batches[kind] = FileBatch(kind, sources, failures=[str(error)])
        for other_kind, excerpt in filter(None, (lines.excerpt() for lines in other_lines)):
            by_kind.setdefault(other_kind, []).append(excerpt)
    return by_kind, [batches[kind] for kind in by_kind if kind in batches]


def _with_job_name(job: JobOutcome) -> FilesVerdict:
    findings = [found.with_data(job=job.name) for found in job.verdict.findings]
    return job.verdict._replace(findings=findings)
