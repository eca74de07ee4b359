"""The convergence model: exact on quadratics, and accurate for real federated training at other values of tau than fitted."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.training.profile.convergence import ConvergenceModel
from drlctl.runtime.training.profile.convergence_fit import fit, predict, relative_errors
from drlctl.runtime.training.profile.recording import Recording
from drlctl.runtime.training.tau.adaptive import combine_estimates
from tests.runtime.training.profile.federated_runs import record_run
from tests.runtime.training.updates import estimate_of, record_of

RATE = 0.1
MODEL = ConvergenceModel(
    curvatures=(6.0, 1.5, 0.3), initial_gaps=(0.4, 1.0, 0.6), irreducible_loss=0.05, noise=0.02, spread=0.6, heterogeneity=(0.05, 0.2, 0.1)
)


def optima() -> np.ndarray:
    """[2, K] minima of the loss of both halves of the clients, in units of weights."""
    distance = np.sqrt(np.array(MODEL.heterogeneity) * 2 / np.array(MODEL.curvatures))
    return np.stack([distance * (1 + MODEL.spread), -distance * (1 - MODEL.spread)])


def sample_runs(tau: int, num_rounds: int, num_clients: int, num_runs: int) -> tuple[np.ndarray, np.ndarray]:
    """Global weights [runs, K] after each round, and mean drift of the last one, from a simulation of every noisy step."""
    rng, curvature = np.random.default_rng(3), np.array(MODEL.curvatures)
    kinds = np.arange(num_clients) % 2
    slope = curvature * np.array([1 - MODEL.spread, 1 + MODEL.spread])[kinds][:, None]
    weights = np.tile(np.sqrt(2 * np.array(MODEL.initial_gaps) / curvature), (num_runs, 1))
    drift = np.empty(0)
    for _ in range(num_rounds):
        local = np.repeat(weights[:, None], num_clients, axis=1)
        for _ in range(tau):
            noise = rng.normal(size=local.shape) * np.sqrt(MODEL.noise * curvature)
            local = local - RATE * (slope * (local - optima()[kinds]) + noise)
        updates = local - weights[:, None]
        mean = updates.mean(axis=1, keepdims=True)
        drift = np.array([np.square(updates - mean).sum(), np.square(updates).sum()])
        weights = weights + mean[:, 0]
    return weights, drift


@pytest.mark.slow
@pytest.mark.parametrize(("tau", "num_clients"), [(1, 2), (4, 8), (25, 4)])
def test_mean_and_variance_are_those_of_sampled_runs(tau: int, num_clients: int) -> None:
    """Compared with 4000 simulated runs."""
    weights, _ = sample_runs(tau, 3, num_clients, 4000)
    progress = MODEL.start(1)
    for _ in range(3):
        progress = MODEL.step(progress, tau, RATE, num_clients)
    units = np.sqrt(np.array(MODEL.curvatures) / 2)
    error_of_mean = (weights * units).std(axis=0) / np.sqrt(4000)
    assert (np.abs((weights * units).mean(axis=0) - progress.mean[:, 0]) < 5 * error_of_mean).all()
    np.testing.assert_allclose((weights * units).var(axis=0), progress.variance[:, 0], rtol=0.12)
    gap = np.square(weights * units).sum(axis=1).mean()
    assert MODEL.loss(progress)[0] == pytest.approx(MODEL.irreducible_loss + gap, rel=0.01)


def test_drift_is_that_of_sampled_updates() -> None:
    """Compared with the simulated updates of many clients."""
    _, (apart, whole) = sample_runs(6, 1, 200, 100)
    assert MODEL.drift(MODEL.start(1), 6, RATE)[0] == pytest.approx(apart / whole, rel=0.02)


def test_the_surface_is_what_clients_would_estimate() -> None:
    """Without noise, rho, beta and delta equal those of runtime/training/tau/adaptive.py for both halves of the clients."""
    quiet = msgspec.structs.replace(MODEL, noise=0.0)
    curvature, tau = np.array(quiet.curvatures), 5
    start = np.sqrt(2 * np.array(quiet.initial_gaps) / curvature)
    estimates, gradients = [], []
    for factor, centre in zip((1 - quiet.spread, 1 + quiet.spread), optima(), strict=True):
        local = centre + (1 - RATE * factor * curvature) ** tau * (start - centre)
        losses = tuple(float((factor * curvature / 2 * (at - centre) ** 2).sum()) for at in (local, start))
        slopes = tuple(factor * curvature * (at - centre) for at in (local, start))
        estimates.append(estimate_of(1, (local, start), losses, slopes))
        gradients.append(slopes[1])
    expected, got = combine_estimates(estimates, gradients), quiet.surface(quiet.start(1), tau, RATE)
    for name in ("lipschitz", "smoothness", "divergence"):
        assert getattr(got, name) == pytest.approx(getattr(expected, name), rel=1e-6), name


@given(tau=st.integers(1, 40), rounds=st.integers(1, 6))
def test_without_heterogeneity_only_the_number_of_steps_counts(tau: int, rounds: int) -> None:
    """Rare aggregation then costs nothing but the averaging of noise."""
    alike = msgspec.structs.replace(MODEL, spread=0.0, heterogeneity=(), noise=0.0)
    long, short = alike.start(1), alike.start(1)
    for _ in range(rounds):
        long = alike.step(long, tau, RATE, 4)
    for _ in range(rounds * tau):
        short = alike.step(short, 1, RATE, 4)
    np.testing.assert_allclose(alike.loss(long), alike.loss(short), rtol=1e-9)


@pytest.mark.slow
def test_long_rounds_of_unlike_clients_end_elsewhere() -> None:
    """A larger tau gives a higher final loss. With tau = 1, the run ends at the optimum."""
    quiet = msgspec.structs.replace(MODEL, noise=0.0)
    ends = []
    for tau in (1, 5, 50):
        progress = quiet.start(1)
        for _ in range(4000 // tau):
            progress = quiet.step(progress, tau, RATE, 8)
        ends.append(float(quiet.loss(progress)[0]))
    assert ends[0] == pytest.approx(quiet.irreducible_loss, abs=1e-6)
    assert ends[0] < ends[1] < ends[2]


def test_runs_are_independent_columns() -> None:
    """Runs computed together equal runs computed separately."""
    together = MODEL.step(MODEL.start(3), [1, 7, 50], RATE, [2, 4, 8])
    for column, (tau, clients) in enumerate(((1, 2), (7, 4), (50, 8))):
        alone = MODEL.step(MODEL.start(1), tau, RATE, clients)
        np.testing.assert_allclose(together.mean[:, column], alone.mean[:, 0])
        np.testing.assert_allclose(together.variance[:, column], alone.variance[:, 0])


def test_a_rate_that_is_too_large_diverges_to_infinity_and_never_to_nan() -> None:
    progress = MODEL.start(1)
    for _ in range(300):
        progress = MODEL.step(progress, 100, 1.0, 4)
    assert MODEL.loss(progress)[0] == np.inf


@pytest.mark.parametrize(
    "change",
    [
        {"curvatures": (1.0,)},
        {"curvatures": (1.0, 0.0, 1.0)},
        {"spread": 1.0},
        {"noise": float("nan")},
        {"heterogeneity": (1.0,)},
        {"initial_gaps": (0.0, 0.0, 0.0)},
    ],
)
def test_impossible_surfaces_are_refused(change: dict[str, object]) -> None:
    with pytest.raises(InvalidConfig):
        msgspec.structs.replace(MODEL, **change)


def modelled_run(tau: int, num_rounds: int) -> Recording:
    """A recording of the model's own predictions."""
    progress, rounds = MODEL.start(1), []
    initial = float(MODEL.loss(progress)[0])
    for number in range(num_rounds):
        progress = MODEL.step(progress, tau, RATE, 8)
        rounds.append(record_of(number + 1, tau, float(MODEL.loss(progress)[0])))
    return Recording(learning_rate=RATE, initial_loss=initial, rounds=tuple(rounds))


@pytest.mark.slow
def test_a_fit_to_modelled_runs_predicts_other_taus() -> None:
    """Within a few percent, for values of tau between and beyond the fitted ones."""
    fitted = fit([modelled_run(tau, 30) for tau in (1, 5, 20)])
    assert relative_errors(fitted, [modelled_run(tau, 20) for tau in (2, 10, 40)]).mean() < 0.05


def test_predictions_are_the_steps_one_by_one() -> None:
    """Also for several runs of different lengths."""
    runs = [modelled_run(1, 3), modelled_run(9, 12)]
    for run, losses in zip(runs, predict(MODEL, runs), strict=True):
        np.testing.assert_allclose(losses, run.losses())


def test_too_little_or_diverged_runs_are_not_fitted() -> None:
    with pytest.raises(InvalidInput, match="at least"):
        fit([modelled_run(1, 3)])
    broken = modelled_run(1, 30)
    broken = msgspec.structs.replace(broken, rounds=(*broken.rounds[:-1], msgspec.structs.replace(broken.rounds[-1], test_loss=np.inf)))
    with pytest.raises(InvalidInput, match="diverged"):
        fit([broken])


@pytest.mark.slow
def test_real_federated_runs_are_followed_at_taus_that_were_not_fitted(capsys: pytest.CaptureFixture[str]) -> None:
    """Digits, eight label-skewed clients: fitted at tau 2, 5 and 20, the mean error of the loss at tau 10 is below a fifth."""
    fitted = fit([record_run(tau, rounds) for tau, rounds in ((2, 40), (5, 16), (20, 6))])
    held_out = relative_errors(fitted, [record_run(10, 8)])
    with capsys.disabled():
        print(f"\nconvergence model on held-out tau 10: mean error {held_out.mean():.1%}, worst {held_out.max():.1%}")
    assert held_out.mean() < 0.2


def test_a_round_that_was_not_evaluated_is_no_recording() -> None:
    """Its loss is the mean over minibatches."""
    run = modelled_run(1, 2)
    with pytest.raises(InvalidInput, match=r"rounds \[2\] have no test loss"):
        msgspec.structs.replace(run, rounds=(run.rounds[0], msgspec.structs.replace(run.rounds[1], test_loss=None)))
