"""Run mutmut on the code that must not fail silently, and print a score for each area.

Usage: `make mutants`, or `make mutants AREAS="quorum fences" WORKERS=1`.

Each area is mutated in a copy under `out/mutants/`, and judged by its nearest pure tests alone.
mutmut mutates functions and methods, also those of dataclasses. It leaves out constants of modules,
properties, and functions with any decorator but `staticmethod` and `classmethod`.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("outrider", "collectors", "detectors", "alerts", "dashboards", "drills", "testbed")
#: A mutant that makes a loop endless is detected too. An overloaded machine adds false time-outs.
KILLED = ("killed", "timeout")
#: For the files of the tests: on a disk, most of their time goes to `fsync`.
MEMORY = Path("/dev/shm")
LEDGER_GUARDS = ("check_lease", "_raise_fence", "_swap_verdict", "_claim", "leader_state")
RESHARDING = ("reshard", "_load", "_read", "_box")


class Area(NamedTuple):
    """What is mutated, and which files of `tests/` must notice.

    Attributes:
        sources: modules, or single functions as `module:function`.
    """

    sources: tuple[str, ...]
    tests: tuple[str, ...]


AREAS = {
    "quorum": Area(
        ("detectors.core.leader.incidents.quorum",),
        ("core/test_quorum.py", "core/test_decision_reasons.py"),
    ),
    "limits": Area(
        ("detectors.core.leader.orders.action_limits",),
        ("core/test_action_limits.py",),
    ),
    "fences": Area(
        (
            "outrider.snapshots.fence",
            *(f"detectors.ledger.statements:{function}" for function in LEDGER_GUARDS),
        ),
        ("sdk/test_fence.py", "sdk/test_snapshot_sets.py", "witness/test_ledger_guards.py"),
    ),
    "commit": Area(
        ("outrider.snapshots.publish",),
        ("sdk/test_publish.py", "sdk/test_snapshot_sets.py"),
    ),
    "restore": Area(
        (
            "outrider.snapshots.restore",
            "outrider.sdk.restore.state_finder",
            "outrider.sdk.restore.memory_finder",
            "outrider.sdk.restore.saved_state",
        ),
        (
            "sdk/test_restore.py",
            "sdk/test_state_finder.py",
            "sdk/test_agreement.py",
            "sdk/test_late_copies.py",
        ),
    ),
    "states": Area(("detectors.core.leader.jobs.job_states",), ("core/test_job_states.py",)),
    "recovery": Area(
        (
            "detectors.core.leader.orders.gate",
            "detectors.core.leader.jobs.job_orders",
            "detectors.core.leader.nodes.node_controller",
        ),
        ("core/test_orders.py", "core/test_node_controller.py"),
    ),
    "budgets": Area(
        (
            "outrider.launcher.own_restarts:why_restart_is_useless",
            "outrider.model.recovery.restart_budget",
            "outrider.snapshots.copy_intervals",
            "outrider.base.token_bucket",
        ),
        (
            "launcher/test_own_restarts.py",
            "core/test_failure_count.py",
            "sdk/test_copy_intervals.py",
            "test_token_bucket.py",
        ),
    ),
    "resharding": Area(
        (
            "outrider.sdk.state.loader_positions",
            "outrider.sdk.restore.world_size_change:_position",
            *(f"outrider.sdk.restore.resharding:{name}" for name in RESHARDING),
            "outrider.sdk.restore.old_shards:old_slots",
            "outrider.sdk.restore.old_shards:overlapping_slots",
        ),
        ("sdk/test_loader_positions.py", "sdk/test_resharding.py", "sdk/test_fixed_size.py"),
    ),
    "coverage": Area(
        ("outrider.model.coverage", "detectors.witness.status.fleet_coverage"),
        ("witness/test_coverage.py",),
    ),
    "plans": Area(("detectors.core.leader.jobs.restart_plans",), ("core/test_restart_plans.py",)),
    "controller": Area(
        ("detectors.core.leader.jobs.job_controller",), ("core/test_job_controller.py",)
    ),
}


def prepare(folder: Path, area: Area) -> None:
    """Make a project for mutmut, which reads its settings from the working directory only."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for name in (*PACKAGES, "tests", "pyproject.toml"):
        (folder / name).symlink_to(ROOT / name)
    modules = {source.partition(":")[0] for source in area.sources}
    settings = {
        "source_paths": PACKAGES,
        "only_mutate": [f"{module.replace('.', '/')}.py" for module in sorted(modules)],
        "pytest_add_cli_args_test_selection": [f"tests/{file}" for file in area.tests],
        "pytest_add_cli_args": ["-m", "not real", "-p", "no:cacheprovider", "--tb=line"],
        # Every string is still changed once. SQL ignores case, and so do the tests of messages.
        "disable_mutation_types": ["string.lower", "string.upper"],
        "use_git_change_detection": ["false"],
        "timeout_multiplier": ["10"],
    }
    lines = [f"{key} = " + "\n  ".join(values) for key, values in settings.items()]
    (folder / "setup.cfg").write_text("\n".join(["[mutmut]", *lines, ""]))


def mutmut(folder: Path, *arguments: str) -> str:
    """Return the output of a command of mutmut; exit with it if the command fails."""
    command = [Path(sys.executable).with_name("mutmut"), *arguments]
    with tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as scratch:
        environment = os.environ | {"TMPDIR": scratch}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}mutmut {arguments[0]} failed in {folder}")
    return done.stdout


def run_area(folder: Path, area: Area, workers: int) -> dict[str, str]:
    """Return the status of each mutant of an area."""
    prepare(folder, area)
    prefixes = tuple(
        f"{source.replace(':', '.x_')}__mutmut_" if ":" in source else f"{source}."
        for source in area.sources
    )
    mutmut(folder, "run", f"--max-children={workers}", *(f"{prefix}*" for prefix in prefixes))
    lines = mutmut(folder, "results", "--all=true").splitlines()
    results = dict(line.strip().split(": ") for line in lines)
    return {mutant: status for mutant, status in results.items() if mutant.startswith(prefixes)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("areas", nargs="*", help=f"default: {' '.join(AREAS)}")
    parser.add_argument("--workers", type=int, default=2)
    options = parser.parse_args()
    if unknown := set(options.areas) - AREAS.keys():
        parser.error(f"unknown area {min(unknown)}: choose from {', '.join(AREAS)}")
    for name in options.areas or AREAS:
        started = time.monotonic()
        folder = ROOT / "out" / "mutants" / name
        results = run_area(folder, AREAS[name], options.workers)
        survivors = [mutant for mutant, status in results.items() if status not in KILLED]
        (folder / "survivors.txt").write_text("".join(f"{mutant}\n" for mutant in survivors))
        killed = len(results) - len(survivors)
        print(
            f"{name:<12}{killed:>5} of {len(results):>4} killed ({killed / len(results):.0%})"
            f", {[*results.values()].count('timeout')} by a time-out,"
            f" in {time.monotonic() - started:.0f} s",
            flush=True,
        )
    print("In out/mutants/AREA, see survivors.txt, and run `mutmut show NAME` for a diff.")


if __name__ == "__main__":
    main()
