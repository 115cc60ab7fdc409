"""A pytest plug-in that decides which tests a run has, and which of them may be skipped.

The markers are described in `pyproject.toml`. Without `--suite`, every test runs.
"""

import collections
import random
import subprocess

import pytest

#: What a container may be denied, and no package can give. Any other skip is a missing program.
EXPECTED_SKIPS = {
    "the kernel has no Landlock",
    "no mount namespaces",
    "no right to make a namespace",
    "no right to make network interfaces",
    "users may not make namespaces here",
    "journald does not run here",
    "the checkout has no history",
    "the exit code of a reaped process needs Linux 6.15",
}
LEFT_OUT = "not in the sample"


def pytest_addoption(parser):
    parser.addoption(
        "--suite",
        choices=("quick", "slow"),
        help="quick: the tests of `make test`; slow: the others, with a sample of each matrix",
    )
    parser.addoption(
        "--part",
        metavar="K/N",
        default="1/1",
        help="of the suite's test functions, run each Nth, beginning with number K (modulo N)",
    )
    parser.addoption(
        "--strict-skips", action="store_true", help="fail a test that skips unexpectedly"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    suite = config.getoption("suite")
    if suite:
        functions = collections.defaultdict(list)
        for item in items:
            functions[item.parent, item.originalname].append(item)
        seed = _commit(config.rootpath)
        for (_, name), cases in functions.items():
            if not any(f"::{name}[" in argument for argument in config.args):  # chosen by their ids
                _check_quick_cases(cases)
                _skip_outside_sample(cases, seed)
        is_slow = suite == "slow"
        of_suite = [
            [case for case in cases if _is_slow(case) == is_slow] for cases in functions.values()
        ]
        first, parts = map(int, config.getoption("part").split("/"))
        kept = set().union(*list(filter(None, of_suite))[(first - 1) % parts :: parts])
        config.hook.pytest_deselected(items=[item for item in items if item not in kept])
        items[:] = [item for item in items if item in kept]
    # With `--dist loadgroup`, a file stays with one worker, and so do all sites. Sites take
    # longest, so they begin first.
    items.sort(key=lambda item: not item.get_closest_marker("site"))
    for item in items:
        if not item.get_closest_marker("xdist_group"):
            group = "sites" if item.get_closest_marker("site") else item.path.stem
            item.add_marker(pytest.mark.xdist_group(group))


def _commit(folder):
    """Return the checkout's commit; in a tree without history, a constant."""
    try:
        command = ["git", "rev-parse", "HEAD"]
        return subprocess.check_output(command, cwd=folder, stderr=subprocess.DEVNULL).decode()[:8]
    except OSError, subprocess.CalledProcessError:
        return "unknown"


def _case_id(item):
    return item.name.removeprefix(item.originalname)[1:-1]


def _is_slow(item):
    marker = item.get_closest_marker("slow")
    return marker is not None and _case_id(item) not in marker.kwargs.get("quick", ())


def _check_quick_cases(cases):
    """Refuse a misspelt case, which would silently leave `make test`."""
    marker = cases[0].get_closest_marker("slow")
    if marker and (unknown := set(marker.kwargs.get("quick", ())) - set(map(_case_id, cases))):
        raise pytest.UsageError(f"{cases[0].nodeid}: there is no case {sorted(unknown)}")


def _skip_outside_sample(cases, seed):
    """Keep `count` of a function's slow cases, or enough that each parameter has each value."""
    matrix = [case for case in cases if _is_slow(case) and case.get_closest_marker("sampled")]
    if not matrix:
        return
    shuffled = random.Random(f"{seed} {matrix[0].nodeid}").sample(matrix, len(matrix))
    if count := matrix[0].get_closest_marker("sampled").kwargs.get("count"):
        sample = shuffled[:count]
    else:
        sample = []
        missing = set().union(*map(_values, matrix))
        missing = missing.difference(*(_values(case) for case in cases if case not in matrix))
        while missing:
            sample.append(max(shuffled, key=lambda case: len(_values(case) & missing)))
            missing -= _values(sample[-1])
    left_out = [case for case in matrix if case not in sample]
    ids = ", ".join(map(_case_id, left_out))
    reason = f"{LEFT_OUT} of commit {seed}: {matrix[0].originalname}[{ids}]"
    for case in left_out:
        case.add_marker(pytest.mark.skip(reason=reason))


def _values(case):
    marker = case.get_closest_marker("sampled")
    each = marker and marker.kwargs.get("each")
    parameters = case.callspec.params
    return {(name, repr(parameters[name])) for name in ([each] if each else parameters)}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return _refuse_unexpected_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _refuse_unexpected_skip((yield), collector.config)


def _refuse_unexpected_skip(report, config):
    if report.skipped and config.getoption("strict_skips") and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in EXPECTED_SKIPS and not reason.startswith(LEFT_OUT):
            report.outcome = "failed"
            report.longrepr = f"unexpected skip: {reason}"
    return report
