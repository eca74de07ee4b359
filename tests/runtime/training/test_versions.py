"""The verdict on a new version, from each client's counts: by hand, against liars, and under noise.

A row counts a class's examples that are right in: neither version, the new one, the old one, both.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.messages import DataSpec, FitJob, ModelFacts, Scores, TensorSpec
from drlctl.runtime.training.federated.evidence import estimate_interval, summarise_outcomes
from drlctl.runtime.training.federated.scores import add_device_scores
from drlctl.runtime.training.federated.versions import VersionComparison, compare_versions

IMPROVED = (0, 20, 0, 80)
UNCHANGED = (0, 0, 0, 20)
ABSENT = (0, 0, 0, 0)
FLATTERING = (0, 2000, 0, 8000)


def judge(
    *clients: Any,
    num_silent: int = 0,
    new_classes: tuple[int, ...] = (),
    has_sums_only: bool = False,
) -> VersionComparison:
    """The verdict on the rows of the clients c0, c1 and so on, along the path of a real job."""
    classes = tuple(map(str, range(len(clients[0]))))
    names = [f"c{number}" for number in range(len(clients) + num_silent)]
    data = DataSpec(source="x", partition="own", num_clients=len(names), classes=classes)
    pixel = TensorSpec(shape=(1,), dtype="uint8")
    facts = ModelFacts(version="", input=pixel, new_classes=list(new_classes))
    job = FitJob(data=data, facts=facts)

    scores = Scores()
    counts = {}
    for name, rows in zip(names, clients, strict=False):
        add_device_scores(scores, Scores(by_class=np.array(rows).tolist()), job, name)
        if name in scores.by_client and not has_sums_only:
            counts[name] = np.array(rows)

    silent = [name for name in names if name not in scores.by_client]
    outcomes = replace(summarise_outcomes(scores, counts, data), silent=silent)
    return compare_versions(job, outcomes)


def test_the_interval_by_hand() -> None:
    """Two groups give z = 2.2414. The middle is 10 / 100, and the variance (0.2 - 0.01) / 100."""
    low, high = estimate_interval((0, 14, 4, 80), DataSpec(classes=("x",)))
    assert (low, high) == pytest.approx((0.1 - 0.0977, 0.1 + 0.0977), abs=1e-4)


@pytest.mark.parametrize("num_clients", [2, 3])
def test_clients_that_agree_on_a_gain_release(num_clients: int) -> None:
    comparison = judge(*[[IMPROVED, UNCHANGED]] * num_clients)
    assert comparison.is_better
    assert comparison.describe().endswith("correct for 100.0% of the held-out data, against 83.3%")


@pytest.mark.parametrize(("row", "after"), [((0, 0, 1, 99), "99.0%"), ((0, 0, 0, 100), "100.0%")])
def test_a_gain_that_only_one_client_reports_does_not_count(row: Any, after: str) -> None:
    comparison = judge([row], [row], [FLATTERING])
    assert not comparison.is_better
    assert f"no gain for all without c2 ({after} against 100.0%)" in comparison.describe()


def test_a_liar_cannot_hide_a_class_that_no_honest_client_could_show_alone() -> None:
    honest = [(0, 20, 4, 76), (0, 0, 4, 1)]
    comparison = judge(*[honest] * 4, [FLATTERING, FLATTERING])
    assert not comparison.is_better
    assert list(map(str, comparison.harms)) == ["class 1 without c4 (20.0% against 100.0%)"]


@pytest.mark.parametrize(("other", "is_better"), [(IMPROVED, False), ((0, 60, 20, 20), True)])
def test_three_lost_examples_are_a_collapse_if_losses_are_rare(
    other: Any, *, is_better: bool
) -> None:
    """The chance is 2 (1 / 162)^3 in the first case, and 2 (1 / 2)^3 in the second."""
    comparison = judge([other, (0, 0, 2, 0)], [other, (0, 0, 1, 0)], [FLATTERING, FLATTERING])
    assert comparison.is_better == is_better


def test_one_client_cannot_vouch_for_itself() -> None:
    comparison = judge([IMPROVED])
    assert not comparison.is_better
    assert comparison.gaps == ["a verdict needs the counts of at least 2 clients, got 1"]


def test_a_minority_cannot_vouch_for_the_site() -> None:
    assert judge([IMPROVED], [IMPROVED], num_silent=2).is_better
    assert judge([IMPROVED], [IMPROVED], num_silent=3).gaps == [
        "a verdict needs the counts of at least 3 clients, got 2",
        "no counts came from c2, c3, c4",
    ]


def test_a_few_examples_do_not_corroborate_a_large_client() -> None:
    assert judge([FLATTERING], [(0, 1, 0, 9)]).is_better
    comparison = judge([FLATTERING], [(0, 1, 0, 8)])
    assert comparison.gaps == [
        "without c0, the job has 9 held-out examples, and a verdict needs 10"
    ]


def test_a_class_at_one_client_is_named_but_does_not_block() -> None:
    comparison = judge([IMPROVED, UNCHANGED], [IMPROVED, ABSENT])
    assert comparison.is_better
    assert comparison.unmeasured == ["class 1 without its main client"]


@pytest.mark.parametrize("claimed", [ABSENT, FLATTERING])
def test_a_silent_client_blocks_if_it_may_be_the_one_with_a_known_class(claimed: Any) -> None:
    clients = ([IMPROVED, ABSENT], [IMPROVED, claimed])
    comparison = judge(*clients, num_silent=1)
    assert not comparison.is_better
    assert comparison.gaps == ["no counts came from c2, and the others cannot vouch for class 1"]
    assert judge(*clients, num_silent=1, new_classes=(1,)).is_better


@pytest.mark.parametrize(("num_lost", "is_better"), [(2, True), (3, False)])
def test_sums_suffice_only_if_no_class_can_be_lost(num_lost: int, *, is_better: bool) -> None:
    assert judge([IMPROVED], [(0, 20, num_lost, 80)], has_sums_only=True).is_better == is_better


@pytest.mark.slow
@pytest.mark.parametrize("num_honest", [1, 2, 5])
@pytest.mark.parametrize("flaw", ["collapsed class", "halved class", "no gain"])
def test_no_invented_counts_release_a_flawed_version(num_honest: int, flaw: str) -> None:
    rows = {
        "collapsed class": [(0, 0, 4, 0), *[IMPROVED] * 19],
        "halved class": [(0, 0, 20, 20), *[IMPROVED] * 19],
        "no gain": [(0, 1, 1, 20)] * 20,
    }[flaw]
    rng = np.random.default_rng(0)
    for _ in range(100):
        shares = rng.dirichlet([0.1, 1, 0.01, 1], 20) * (rng.random((20, 1)) < rng.random())
        invented = np.int64(shares * 10 ** rng.uniform(0, 10))
        assert not judge(*[rows] * num_honest, invented).is_better


def draw_honest_counts(
    rng: np.random.Generator,
    num_clients: int,
    num_classes: int,
    size: int,
) -> Any:
    """A version that rises from 80 to 85 %: it gains 9 % and loses 4 %, in classes of unequal
    difficulty. A class has `size` examples on average, which are spread unevenly over the clients.
    """
    difficulty = rng.gamma(4, 1 / 4, (num_classes, 1)).clip(max=3)
    wrong = difficulty * [0.11, 0.09, 0.04]
    chances = np.hstack([wrong, 1 - wrong.sum(axis=1, keepdims=True)])
    sizes = rng.poisson(size * rng.dirichlet(np.ones(num_clients), num_classes).T)
    return rng.multinomial(sizes, chances)


@pytest.mark.long
@pytest.mark.parametrize(
    ("num_clients", "num_classes", "size"),
    [(2, 10, 100), (3, 20, 45), (3, 200, 5), (3, 1000, 5), (10, 100, 30), (50, 100, 100)],
)
def test_noise_rarely_blocks_a_release(num_clients: int, num_classes: int, size: int) -> None:
    rng = np.random.default_rng(0)
    draws = (draw_honest_counts(rng, num_clients, num_classes, size) for _ in range(200))
    released = np.mean([judge(*counts).is_better for counts in draws])
    print(f"released: {released:.1%}")
    assert released >= 0.95
