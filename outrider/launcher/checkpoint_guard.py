"""Keep a restart from overwriting the checkpoint of a script that does not resume from it."""

from outrider.launcher.checkpoint_use import CheckpointEvidence
from outrider.launcher.messages import Checkpoints


def restart_refusal(seen: Checkpoints, max_restarts: int) -> str:
    """Return why a restart could destroy the script's work; empty: it could not."""
    if seen.evidence == CheckpointEvidence.WRITES:
        risk = f"could overwrite {seen.subject}"
    elif seen.evidence == CheckpointEvidence.UNSEEN:
        risk = f"could overwrite {seen.subject}, which the launcher cannot see"
    else:
        return ""
    return (
        "no restart: the script shows no sign of resuming, so it would begin from scratch and "
        f"{risk}. To restart it anyway, give --max-restarts {max_restarts}"
    )


def restart_warning(seen: Checkpoints) -> str:
    """Return why a restart may lose the script's work; empty: the script resumes."""
    if seen.evidence == CheckpointEvidence.SNAPSHOTS:
        return ""
    if seen.evidence == CheckpointEvidence.LOOKS_UP:
        return (
            f"the script looked for {seen.subject} at its start; unless it loads that, it begins "
            "from scratch"
        )
    return "the script is not known to resume: it may begin from scratch"
