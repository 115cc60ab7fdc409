"""The suites have every test between them, and a run cannot be green for a missing program."""

import itertools
import shutil
from pathlib import Path

import pytest

MATRIX = """
import pytest

def test_plain(): ...

@pytest.mark.slow(quick=["a-1"])
@pytest.mark.sampled
@pytest.mark.parametrize("fault", [1, 2, 3])
@pytest.mark.parametrize("kind", "abcd")
def test_matrix(kind, fault): ...

@pytest.mark.slow
@pytest.mark.sampled(count=2)
@pytest.mark.parametrize("seed", range(9))
def test_seeds(seed): ...
"""
IN_THE_TEST = "def test_it():\n    pytest.skip({!r})"


@pytest.fixture
def run(pytester, monkeypatch):
    """Return a function that runs a file of tests at a commit, and gives their reports."""
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers =\n slow\n sampled\n site\n xdist_group")
    plugin = pytester.path / "conftest.py"

    def run(source, *options, commit="0"):
        shutil.copy(Path(__file__).parent / "support/suites.py", plugin)
        with plugin.open("a") as file:
            file.write(f"_commit = lambda _: {commit!r}\n")
        pytester.makepyfile(test_sample=source)
        return pytester.inline_run("--assert=plain", *options)

    return run


def names(reports):
    return {report.head_line for report in reports}


def test_each_test_is_quick_or_in_the_sample_or_named_as_left_out(run):
    everything = names(run(MATRIX).listoutcomes()[0])
    quick = names(run(MATRIX, "--suite=quick").listoutcomes()[0])
    sample, left_out, failed = run(MATRIX, "--suite=slow", "--strict-skips").listoutcomes()
    assert (len(everything), failed) == (22, [])
    assert quick == {"test_plain", "test_matrix[a-1]"}
    assert sorted([*quick, *names(sample), *names(left_out)]) == sorted(everything)
    for report in left_out:
        assert report.head_line.partition("[")[2][:-1] in report.longrepr[2].split(": ")[2]


def test_a_sample_has_each_value_of_each_parameter_and_changes_with_the_commit(run):
    samples = [
        names(run(MATRIX, "--suite=slow", commit=commit).listoutcomes()[0]) for commit in "0012"
    ]
    assert samples[0] == samples[1] != samples[2] != samples[3]
    for sample in samples:
        cases = [name[12:-1].split("-") for name in sample if name.startswith("test_matrix")]
        assert {"a", "1", *itertools.chain(*cases)} == set("abcd123")
        assert (len(cases), len(sample)) == (3, 5)


def test_a_sample_may_have_each_value_of_one_parameter_only(run):
    source = MATRIX.replace("sampled\n", "sampled(each='fault')\n")
    sample = names(run(source, "--suite=slow", "-k", "test_matrix").listoutcomes()[0])
    assert sorted(name[-2] for name in sample) == ["2", "3"]


def test_the_parts_of_a_suite_have_each_of_its_tests_once(run):
    whole, *parts = (
        names(run(MATRIX, "--suite=slow", f"--part={part}").listoutcomes()[0])
        for part in ("1/1", "1/2", "2/2")
    )
    assert all(parts) and sorted(itertools.chain(*parts)) == sorted(whole)


def test_cases_that_are_chosen_by_their_ids_all_run(run):
    cases = {"test_matrix[b-2]", "test_seeds[1]", "test_seeds[2]", "test_seeds[3]"}
    done = run(MATRIX, "--suite=slow", *(f"test_sample.py::{case}" for case in cases))
    assert names(done.listoutcomes()[0]) == cases


def test_a_misspelt_quick_case_is_refused(run):
    done = run(MATRIX.replace("a-1", "a-9"), "--suite=quick")
    assert done.ret == pytest.ExitCode.USAGE_ERROR


@pytest.mark.parametrize(
    ("source", "options", "passes"),
    [
        (IN_THE_TEST.format("etcd is not installed"), [], True),
        (IN_THE_TEST.format("etcd is not installed"), ["--strict-skips"], False),
        (IN_THE_TEST.format("no mount namespaces"), ["--strict-skips"], True),
        (
            "@pytest.mark.skipif(True, reason='no cc')\ndef test_it(): ...",
            ["--strict-skips"],
            False,
        ),
        ("pytest.importorskip('not_installed')", ["--strict-skips"], False),
    ],
)
def test_only_expected_skips_pass(run, source, options, passes):
    done = run(f"import pytest\n{source}\n", *options)
    reasons = "".join(str(report.longrepr) for report in done.getfailures())
    assert (done.ret == 0, "unexpected skip" in reasons) == (passes, not passes)


@pytest.mark.real
def test_a_file_stays_with_one_worker_and_so_do_all_sites(run, pytester):
    """Workers of xdist 3.8 silently ignore the groups under pytest 9.2."""
    test = "@pytest.mark.parametrize('case', range(9))\ndef test_it(case): ..."
    site = f"import pytest\npytestmark = pytest.mark.site\n{test}"
    pytester.makepyfile(test_one_site=site, test_other_site=site)
    done = run(f"import pytest\n{test}", "-p", "xdist.plugin", "-n2", "--dist=loadgroup")
    workers = {("site" in report.nodeid, report.worker_id) for report in done.listoutcomes()[0]}
    assert sorted(is_site for is_site, _ in workers) == [False, True]
