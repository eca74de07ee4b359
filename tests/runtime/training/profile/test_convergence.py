"""The convergence model: its formulas, its fit, and its error on real federated training at other
taus than the fitted ones.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np
import pytest

from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.training.profile.convergence import ConvergenceModel
from drlctl.runtime.training.profile.convergence_fit import compute_relative_errors, fit, predict
from tests.support.training.convergence import CONVERGENCE, modelled_run


def last_loss(taus: Sequence[int]) -> float:
    return modelled_run(taus).list_losses()[-1]


def test_one_round_by_hand() -> None:
    """Half of 30 steps are useful."""
    excess = (1 - np.exp(-30 / 8)) * 0.1 * 0.3**0.5
    assert last_loss([30]) == pytest.approx(0.1 + 2.2 / (1 + (15 / 25) ** 2) ** 0.5 + excess)


def test_the_same_steps_bring_less_in_long_rounds() -> None:
    """And short rounds at the end bring more than at the beginning."""
    assert last_loss([10] * 40) < last_loss([100] * 4) < last_loss([400])
    assert last_loss([100] * 3 + [10] * 10) < last_loss([10] * 10 + [100] * 3)


def test_runs_are_independent() -> None:
    """A round changes only the runs that it names."""
    runs = CONVERGENCE.start(3)
    runs.advance(np.array([0, 2]), np.array([5, 50]))
    assert runs.loss.tolist() == pytest.approx([last_loss([5]), 2.3, last_loss([50])])


@pytest.mark.parametrize(
    "change",
    [
        {"least_loss": 2.3},
        {"half_tau": 0.0},
        {"excess": -1.0},
        {"decay": np.nan},
        {"initial_loss": np.inf},
    ],
)
def test_impossible_models_are_refused(change: dict[str, float]) -> None:
    with pytest.raises(InvalidConfig):
        ConvergenceModel(**msgspec.structs.asdict(CONVERGENCE) | change)


def test_a_fit_to_modelled_runs_predicts_other_taus() -> None:
    """The loss, the drift and the estimates for adaptive tau."""
    fitted = fit([modelled_run([2] * 30 + [80] * 6), modelled_run([40] * 6 + [5] * 30)])
    assert compute_relative_errors(fitted, [modelled_run([15] * 30)]).max() < 0.03
    for law, known in zip(
        (fitted.drift_odds, *fitted.surface),
        (CONVERGENCE.drift_odds, *CONVERGENCE.surface),
        strict=True,
    ):
        assert law.at(15, 0.5) == pytest.approx(known.at(15, 0.5), rel=0.05)


def test_predictions_are_the_rounds_one_by_one() -> None:
    """Also for several runs of different lengths."""
    runs = [modelled_run([1] * 3), modelled_run([9, 2] * 6)]
    for run, losses in zip(runs, predict(CONVERGENCE, runs), strict=True):
        np.testing.assert_allclose(losses, run.list_losses())


def test_too_little_or_diverged_runs_are_not_fitted() -> None:
    with pytest.raises(InvalidInput, match="at least"):
        fit([modelled_run([1] * 3)])
    broken = modelled_run([1] * 30)
    broken = msgspec.structs.replace(
        broken,
        rounds=(*broken.rounds[:-1], msgspec.structs.replace(broken.rounds[-1], test_loss=np.inf)),
    )
    with pytest.raises(InvalidInput, match="diverged"):
        fit([broken])


@pytest.mark.long
def test_real_federated_runs_are_followed_at_taus_that_were_not_fitted() -> None:
    """Digits and eight clients with unequal labels: after two runs with changing taus, the loss of
    two others is within a tenth.
    """
    from tests.support.training.federated_runs import record_run  # imports torch

    fitted = fit([record_run([2] * 15 + [40] * 3), record_run([20] * 3 + [5] * 12)])
    for taus in ([10] * 10, [30, 30, 15, 15, 3, 3, 3]):
        assert compute_relative_errors(fitted, [record_run(taus)]).max() < 0.1


def test_a_round_that_was_not_evaluated_is_no_recording() -> None:
    """Its loss is the mean over minibatches."""
    run = modelled_run([1, 1])
    with pytest.raises(InvalidInput, match=r"rounds \[2\] have no test loss"):
        msgspec.structs.replace(
            run, rounds=(run.rounds[0], msgspec.structs.replace(run.rounds[1], test_loss=None))
        )
