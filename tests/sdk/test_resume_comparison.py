"""How `outrider check-resume` judges traces."""

import random

import pytest

from outrider.cli.check_resume.accepted import Accepted, patterns
from outrider.cli.check_resume.baseline import Baseline
from outrider.cli.check_resume.comparison import KillOutcome, align, conclude, judge, settle
from outrider.cli.check_resume.kills import Kill, choose_kills
from outrider.cli.check_resume.report import as_text
from outrider.cli.check_resume.traces import CommandStart
from outrider.protocol.resume_trace import MODEL, RecordedValue, TraceEvent, ValueKind

KILL = Kill("within an epoch", 3)


def step(number, **texts):
    """Return a step with one value of some kinds, each named after its kind."""
    texts = {"parameter": "w{}", "batch": "b{}", "loss": "1.0{}"} | texts
    values = {
        name: RecordedValue(ValueKind[name.upper()], name, text.format(number))
        for name, text in texts.items()
    }
    return TraceEvent("step", number, values)


def start(first=0, end=8, **texts):
    return CommandStart({0: [step(number, **texts) for number in range(first, end)]})


def report(first, second, killed, resumed, kills=1):
    baseline = Baseline(first)
    baseline.add(second)
    outcomes = settle([judge(baseline, KILL, [killed, resumed])] * kills)
    return as_text(baseline, outcomes, conclude(baseline, outcomes))


@pytest.mark.parametrize(
    ("kind", "undisturbed", "begins"),
    [
        ("optimizer_attribute", "{}", "DIFFERS: optimizer_attribute, at step 4"),
        ("optimizer_attribute", "constant", "EXACT:"),
        ("generator", "{}", "DIFFERS: generator"),
        ("generator", "unused", "EXACT:"),
        ("variable", "{}", "CANNOT TELL: variable"),
        ("variable", "constant", "EXACT:"),
        ("attribute", "{}", "CANNOT TELL: attribute"),
        ("attribute", "constant", "CANNOT TELL: attribute"),
        ("scheduler", "constant", "CANNOT TELL: scheduler"),
        ("attribute", "None", "EXACT:"),
        ("weight_vector", "{}", "DIFFERS: weight_vector"),
    ],
)
def test_only_state_fails_a_resume_without_having_an_effect(kind, undisturbed, begins):
    run = start(**{kind: undisturbed})
    assert report(run, run, run, start(4, **{kind: "other"})).startswith(begins)


@pytest.mark.parametrize(
    ("resumed", "begins"),
    [
        ({}, "EXACT within the noise: parameters, batches, losses."),
        ({"loss": "1.0{}0001"}, "CANNOT TELL: loss of step 4 is not the killed job's"),
        ({"loss": "2.0"}, "DIFFERS: loss"),
        ({"batch": "other"}, "DIFFERS: batch"),
        ({"parameter": "other"}, "DIFFERS: parameter"),
    ],
)
def test_a_script_without_a_seed_is_compared_with_the_killed_job(resumed, begins):
    job = {"parameter": "y{}"}
    second = start(parameter="x{}")
    text = report(start(), second, start(0, 6, **job), start(4, **job | resumed))
    assert text.startswith(begins)


@pytest.mark.parametrize(
    ("total", "begins"), [("7.{}", "EXACT"), ("0.{}", "CANNOT TELL: variable")]
)
def test_without_a_seed_the_spread_neither_blames_nor_excuses_a_job(total, begins):
    first = start(optimizer="1.{}", variable="5.{}")
    second = start(parameter="x{}", optimizer="1.{}1", variable="9.{}")
    job = {"parameter": "y{}", "optimizer": "500.{}"}
    killed, resumed = start(0, 6, variable="7.{}", **job), start(4, variable=total, **job)
    assert report(first, second, killed, resumed).startswith(begins)


@pytest.mark.parametrize("kind", ["scaler", "hyperparameter", "optimizer"])
@pytest.mark.parametrize(
    ("killed_from", "resumed_from", "begins"),
    [(5, 5, "CANNOT TELL"), (7, 7, "CANNOT TELL"), (8, 5, "DIFFERS"), (8, 8, "EXACT")],
)
def test_unseeded_runs_that_agree_by_chance_convict_no_job(kind, killed_from, resumed_from, begins):
    def job(weights, steps, overflow=8):
        texts = {at: {kind: "0" if at >= overflow else "1{}"} for at in steps}
        return CommandStart({0: [step(at, parameter=weights, **texts[at]) for at in steps]})

    starts = job("y{}", range(6), killed_from), job("y{}", range(4, 8), resumed_from)
    assert report(job("w{}", range(8)), job("x{}", range(8)), *starts).startswith(begins)


@pytest.mark.parametrize(
    ("undisturbed", "resumed", "begins"),
    [("00033355", "0055", "CANNOT TELL: variable"), ("01201201", "0101", "EXACT")],
)
def test_a_sum_recovers_with_the_next_epoch_and_a_best_score_does_not(undisturbed, resumed, begins):
    def counting(first, texts):
        return CommandStart({0: [step(at, variable=text) for at, text in enumerate(texts, first)]})

    run = counting(0, undisturbed)
    assert report(run, run, run, counting(4, resumed)).startswith(begins)


@pytest.mark.parametrize(("kind", "resumed"), [("generator", {"generator": "0"}), ("variable", {})])
def test_a_lost_value_that_seldom_changes_leaves_the_result_open(kind, resumed):
    run = CommandStart({0: [step(at, **{kind: text}) for at, text in enumerate("00011111")]})
    assert report(run, run, run, start(4, **resumed)).startswith(f"CANNOT TELL: {kind}")


def test_with_noise_a_value_that_only_describes_each_start_is_not_lost():
    run, second = start(scaler="0"), start(scaler="0", loss="1.0{}01")
    assert report(run, second, start(2, 6, scaler="2"), start(4, scaler="4")).startswith("EXACT")


def test_a_difference_is_reported_once_on_the_rank_where_it_begins():
    run = CommandStart(dict.fromkeys((0, 1), start().traces[0]))
    resumed = CommandStart({0: [step(4, loss="2")], 1: [step(4, batch="other")]})
    text = report(run, run, run, resumed, kills=3)
    assert text.startswith("DIFFERS: batch, at step 4 on rank 1") and text.count("other") == 1


def test_a_resumed_job_that_ends_early_differs():
    assert "ran to step 6" in report(start(), start(), start(), start(4, 6)._replace(status=0))


@pytest.mark.parametrize(
    ("first", "number"), [(step(2), 2), (step(0), 0), (step(4, parameter="w0"), 4)]
)
def test_a_resume_is_placed_by_its_parameters_or_else_after_the_newest_checkpoint(first, number):
    killed = CommandStart({0: [*map(step, range(4)), TraceEvent("write"), step(4)]})
    assert list(align([killed], CommandStart({0: [first._replace(step=0)]})).steps()) == [number]


def test_a_write_in_the_background_is_one_checkpoint_over_several_steps():
    events = []
    for number, path in enumerate(["1/data", "1/index", "3/data", "3/index"]):
        events += [step(number), TraceEvent("background write", text=path, site=1)]
    kills = choose_kills(CommandStart({0: events}))
    assert [kill.in_file.path for kill in kills if kill.in_file] == ["3/data", "3/index"]


def test_an_attribute_that_the_first_update_initializes_is_no_state():
    def lazy(first):
        rest = start(first + 1, optimizer_attribute="41").traces[0]
        return CommandStart({0: [step(first, optimizer_attribute="None"), *rest]})

    assert report(lazy(0), lazy(0), lazy(0), lazy(4)).startswith("EXACT:")


def test_a_noisy_loss_in_bfloat16_may_be_off_by_a_rounding_step():
    run = start(gradient="1", loss="1.5")
    second = start(gradient="1.1", loss="1.5")
    assert report(run, second, run, start(4, gradient="1", loss="1.5078125")).startswith(
        "EXACT within"
    )


@pytest.mark.parametrize(
    ("average", "begins"),
    [
        ("{}.0003", "EXACT within"),
        ("{}.003", "CANNOT TELL: weight_copy"),
        ("{}.3", "DIFFERS: weight_copy"),
    ],
)
def test_a_noisy_value_is_held_against_its_spread(average, begins):
    run, second = start(weight_copy="{}.0"), start(weight_copy="{}.0001", loss="1.0{}01")
    assert report(run, second, run, start(4, weight_copy=average)).startswith(begins)


@pytest.mark.parametrize("kind", ["buffer", "weight_copy", "weight_vector", "tensor"])
def test_a_name_that_only_one_run_has_is_a_difference(kind):
    for run, resumed in [(start(**{kind: "{}"}), start(4)), (start(), start(4, **{kind: "{}"}))]:
        assert report(run, run, run, resumed).startswith(f"DIFFERS: {kind}")


@pytest.mark.parametrize("kind", ["variable", "tensor", "attribute"])
def test_a_value_that_one_step_sets_for_good_is_missed_after_a_resume(kind):
    run = CommandStart({0: [*start(0, 2).traces[0], *start(2, **{kind: "7"}).traces[0]]})
    assert report(run, run, run, start(4)).startswith(f"CANNOT TELL: {kind}")


def test_what_could_not_be_read_or_reproduced_leaves_the_result_open():
    run = start(unread="too many")
    assert report(run, run, run, start(4, unread="too many")).startswith("CANNOT TELL: unread")
    text = report(start(), start(parameter="x{}", batch="x{}"), start(0, 6), start(4, batch="y{}"))
    assert text.startswith("CANNOT TELL") and "(see --accept): batch" in text


@pytest.mark.parametrize(
    ("resumed", "named"),
    [("0.05", "variable"), ("0.7", "loss"), ("0", "loss")],
)
def test_a_schedule_that_starts_over_is_named_before_the_loss(resumed, named):
    run = start(variable="0.{}5")
    text = report(run, run, run, start(4, variable=resumed, loss="2"))
    assert text.startswith(f"DIFFERS: {named}, at step 4")


@pytest.mark.parametrize(
    ("name", "kind", "undisturbed", "resumed", "passes"),
    [
        ("trained", ValueKind.PARAMETER, "abcdefgh", "exyz", True),
        ("frozen", ValueKind.PARAMETER, "abcdefgh", "eeee", False),
        ("unfrozen", ValueKind.PARAMETER, "aaaaaaaa", "axyz", False),
        ("running_mean", ValueKind.BUFFER, "abcdefgh", "dddd", False),
        ("average", ValueKind.WEIGHT_COPY, "abcdefgh", "eeee", False),
        ("best_weights", ValueKind.WEIGHT_COPY, "aabbccdd", "cccc", True),
        ("model.training", ValueKind.VARIABLE, "TTTTTTTT", "FFFF", False),
        ("schedule.length", ValueKind.ATTRIBUTE, "99999999", "5555", False),
        ("epoch", ValueKind.VARIABLE, "00112233", "1122", False),
        ("first_epoch", ValueKind.VARIABLE, "00000000", "2222", True),
        ("tokens", ValueKind.VARIABLE, "01346789", "5689", True),
    ],
)
def test_an_accepted_order_of_data_excuses_only_what_follows_from_it(
    name, kind, undisturbed, resumed, passes
):
    def with_value(job, texts):
        for event, text in zip(job.traces[0], texts, strict=True):
            event.values[name] = RecordedValue(kind, name, text)
        return job

    run = with_value(start(), undisturbed)
    starts = [run, with_value(start(4, batch="other", loss="2"), resumed)]
    (outcome,) = settle([judge(Baseline(run), KILL, starts, Accepted(["batches"]))])
    assert (outcome.has_passed, list(outcome.not_compared)) == (passes, [] if passes else [name])
    assert settle([judge(Baseline(run), KILL, starts, Accepted(["batches", name]))])[0].has_passed


def test_the_items_of_a_lost_list_do_not_crowd_out_other_names():
    run = start()
    names = ["len(history)", *(f"history[{index}]" for index in range(30)), "patience"]
    for event in run.traces[0][2:]:
        event.values.update(dict.fromkeys(names, RecordedValue(ValueKind.VARIABLE, "", "1")))
    assert "(see --accept): history, patience:" in report(run, run, run, start(4))


def test_unsettled_values_are_grouped_by_object_without_its_weights():
    modes = ["ema.training", "ema.module.training", "ema.module[0].training"]
    names = [*modes, "meter.sum", "sums['a']", "sums['b'][0]", "torch.get_rng_state()"]
    assert patterns(names) == ["ema*.training", "meter.sum", "sums", "torch.get_rng_state()"]
    accepted = Accepted(patterns(names))
    assert all(map(accepted.has_name, names)) and not accepted.has_name("ema.module[0].weight")


def test_changed_weights_are_named_before_a_mode():
    def job(first, mode, **texts):
        found = start(first, gradient="g{}", **texts)
        for event in found.traces[0]:
            event.values["ema.training"] = RecordedValue(ValueKind.VARIABLE, "gradient", mode)
        return found

    run = job(0, "False", weight_copy="a{}", buffer="{}")
    resumed = job(4, "True", weight_copy="b{}", buffer="0")
    assert report(run, run, run, resumed).startswith("DIFFERS: weight_copy")


def test_a_resume_that_times_out_has_no_verdict():
    text = report(start(), start(), start(), CommandStart({}, has_timed_out=True))
    assert text.startswith("CANNOT TELL: the resumed command finished no step")


class RandomCheck:
    """The traces of a check that passes: two undisturbed runs, and the resumes of some kills."""

    def __init__(self, seed):
        self.chance = chance = random.Random(seed)
        self.ranks = range(chance.randint(1, 3))
        self.length = chance.randint(6, 9)
        self.attached = [TraceEvent("attached")] * chance.randrange(2)
        self.weights = ValueKind.PART if self.attached else ValueKind.PARAMETER
        others = [kind for kind in ValueKind if ValueKind.PARAMETER < kind < ValueKind.PART]
        self.kinds = {self.weights, ValueKind.BATCH, *chance.sample(others, chance.randrange(6))}
        self.first, self.second = self.start(0), self.start(0)
        steps = chance.sample(range(1, self.length - 2), chance.randint(1, 3))
        self.resumes = {step: self.start(step + 1) for step in steps}

    def start(self, first):
        def event(rank, number):
            text = f"{rank}.{number}1"
            values = {kind.name.lower(): RecordedValue(kind, MODEL, text) for kind in self.kinds}
            return TraceEvent("step", number, values)

        numbers = range(first, self.length)
        traces = {rank: [event(rank, number) for number in numbers] for rank in self.ranks}
        return CommandStart({rank: self.attached + traces[rank] for rank in self.ranks}, status=0)

    def values(self, *starts):
        """Return the values of each step and rank, for a test to change them."""
        steps = (start.events("step", rank) for start in starts for rank in start.traces)
        return [event.values for events in steps for event in events]

    def outcome(self):
        baseline = Baseline(self.first)
        baseline.add(self.second)
        outcomes = [KillOutcome(Kill("in an evaluation", None), "not reached")]
        for step, resumed in self.resumes.items():
            outcomes.append(judge(baseline, Kill("within an epoch", step), [self.first, resumed]))
        self.chance.shuffle(outcomes)
        return conclude(baseline, settle(outcomes)).outcome


def no_kill_is_reached(check):
    check.resumes.clear()


def one_side_lacks_the_weights(check):
    for values in check.values(*check.chance.choice([[check.first], check.resumes.values()])):
        del values[check.weights.name.lower()]


def one_resume_records_nothing(check):
    for values in check.values(check.chance.choice(list(check.resumes.values()))):
        values.clear()


def one_resume_lacks_a_rank(check):
    del check.chance.choice(list(check.resumes.values())).traces[check.ranks[-1]]


def resumes_have_the_weights_as_something_else(check):
    name = check.weights.name.lower()
    other, kind = check.chance.choice([("renamed", check.weights), (name, ValueKind.BUFFER)])
    for values in check.values(*check.resumes.values()):
        values[other] = values.pop(name)._replace(kind=kind)


def weights_are_recorded_in_other_steps(check):
    name = check.weights.name.lower()
    for parity, starts in enumerate([[check.first], check.resumes.values()]):
        for trace in (trace for start in starts for trace in start.traces.values()):
            for event in trace:
                if event.kind == "step" and event.step % 2 == parity:
                    del event.values[name]


def noise_leaves_no_batch_to_compare(check):
    name = check.weights.name.lower()
    for values in check.values(check.second):
        values[name] = values[name]._replace(text="noise")
    for values in check.values(*check.resumes.values()):
        del values["batch"]


def one_resume_is_cut_short(check):
    step, resumed = check.chance.choice(list(check.resumes.items()))
    lost = check.chance.randint(1, len(resumed.steps()))
    end = check.chance.choice([{}, {"status": 1}, {"status": None, "has_timed_out": True}])
    traces = {rank: trace[:-lost] for rank, trace in resumed.traces.items()}
    check.resumes[step] = resumed._replace(traces=traces, **end)


def one_resume_starts_from_scratch(check):
    check.resumes[check.chance.choice(list(check.resumes))] = check.start(0)


def one_value_of_one_rank_differs_once(check):
    values = check.chance.choice(check.values(*check.resumes.values()))
    name = check.chance.choice(
        sorted(
            values.keys() - {"variable", "tensor", "attribute", "weight_vector", "loaded_buffer"}
        )
    )
    values[name] = values[name]._replace(text="9.9")


@pytest.mark.parametrize(
    "flaw",
    [
        no_kill_is_reached,
        one_side_lacks_the_weights,
        one_resume_records_nothing,
        one_resume_lacks_a_rank,
        resumes_have_the_weights_as_something_else,
        weights_are_recorded_in_other_steps,
        noise_leaves_no_batch_to_compare,
        one_resume_is_cut_short,
        one_resume_starts_from_scratch,
        one_value_of_one_rank_differs_once,
    ],
)
def test_a_check_is_exact_only_if_it_has_compared_the_state_and_found_it_equal(flaw):
    for seed in range(40):
        check = RandomCheck(f"{flaw.__name__} {seed}")
        assert check.outcome() == "exact", seed
        flaw(check)
        assert check.outcome() != "exact", seed
