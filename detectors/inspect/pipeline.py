"""Run opened files through the stages of `inspect`, which `docs/architecture.md` describes."""

from detectors.inspect.answer import Answer, FileBatch, FilesVerdict, JobOutcome
from detectors.inspect.context import Context
from detectors.inspect.input.kinds import KINDS, analyzer_of
from detectors.inspect.input.mixed_kinds import OtherLines
from detectors.inspect.input.opening import Inputs
from detectors.inspect.input.sources import Progress
from detectors.inspect.input.spool import InputSpool
from detectors.inspect.input.unread import LineSample
from detectors.inspect.internal_errors import analyze_despite_bugs
from detectors.inspect.verdict import judge
from outrider.errors import InputError


def answer_for(inputs: Inputs, context: Context, spool: InputSpool, progress: Progress) -> Answer:
    """Analyze all files, and return the answer about them.

    The files of machines are taken to be of the time of a single job's newest attempt. Among
    several jobs, each is judged by its own logs alone.
    """
    guessed = inputs.is_kind_guessed
    batches = {kind: FileBatch(kind, list(sources)) for kind, sources in inputs.by_kind.items()}
    _analyze_machines(batches, context, progress, is_kind_guessed=guessed)
    of_machines = [batch for batch in batches.values() if batch.kind != "train_log"]
    jobs: list[JobOutcome] = []
    if "train_log" in batches:
        from detectors.inspect.train_log.jobs import split_jobs  # a kernel log needs none of it
        from detectors.inspect.train_log.outcomes import judge_job

        job_logs = split_jobs(batches["train_log"].sources, spool)
        beside = of_machines if len(job_logs) == 1 else []
        jobs = [
            judge_job(job, beside, context, progress, is_kind_guessed=guessed) for job in job_logs
        ]
    verdicts = [job.verdict if len(jobs) == 1 else _with_job_name(job) for job in jobs]
    if of_machines and len(jobs) != 1:
        verdicts.append(judge(of_machines, context, is_kind_guessed=guessed))
    analyzed = of_machines + [batch for job in jobs for batch in job.batches]
    failure_count = sum(len(batch.failures) for batch in analyzed)
    is_cut_off = any(source.is_cut_off for source in inputs.sources)
    return Answer(
        findings=[found for verdict in verdicts for found in verdict.findings],
        jobs=jobs,
        kinds=list(batches),
        batches=analyzed,
        abstentions=[verdict.abstention for verdict in verdicts if verdict.abstention],
        file_count=max(len(inputs.sources) - failure_count, 0),
        is_complete=not (inputs.missed or failure_count or is_cut_off),
        is_kind_guessed=guessed,
    )


def _analyze_machines(
    batches: dict[str, FileBatch], context: Context, progress: Progress, *, is_kind_guessed: bool
) -> None:
    """Analyze all kinds but training logs. Lines of another kind in a file join that kind."""
    for kind in dict.fromkeys(("metrics", "dump", "kmsg", *KINDS)):  # each may add to later ones
        if kind == "train_log" or (batch := batches.get(kind)) is None:
            continue
        for source in batch.sources:
            source.on_progress(progress)
        other_lines = {
            source: OtherLines(source, kind) for source in batch.sources if is_kind_guessed
        }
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
                batches.setdefault(other_kind, FileBatch(other_kind, [])).sources.append(excerpt)
                source.unread.job = LineSample()  # they are read now


def _with_job_name(job: JobOutcome) -> FilesVerdict:
    findings = [found.with_data(job=job.name) for found in job.verdict.findings]
    return job.verdict._replace(findings=findings)
