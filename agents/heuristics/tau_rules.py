"""Rules that choose tau, the local steps per round of a training job, from what a device observes.

agents/tuning/tau_rules.py finds their constants. Fixed and adaptive tau need no controller
(runtime/training/tau/control.py).
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from drlctl.agents.policy import TauRule
from drlctl.envs.observation_batch import JOB_ROW, RawState
from drlctl.runtime.config.units import format_bandwidth
from drlctl.runtime.messages import TauSpec

SHRINK = 0.5
"""gamma of AdaComm."""


class TauControl(NamedTuple):
    """How the tau of a job is set."""

    spec: TauSpec
    rule: TauRule | None = None
    """The rule that decides tau after the first round.

    It is None if the server or the policy for requests decides it.
    """

    def __str__(self) -> str:
        spec = self.spec
        if spec.rule == "adaptive":
            return f"phi {spec.phi:.1g}, budget {spec.budget_s:.0f} s"
        return str(self.rule or spec.tau)


class DecreasingTau:
    """AdaComm: tau falls with the root of the loss.

    It changes every `interval_s`, and is halved if the loss has not fallen enough.

    Its results are rounded to the nearest of the job's `taus`.
    Source: Wang, Joshi, "Adaptive communication strategies to achieve the best error-runtime
    trade-off in local-update SGD", MLSys 2019, equations 17 and 18.
    """

    def __init__(
        self, taus: tuple[int, ...], first_tau: int, initial_loss: float, interval_s: float
    ) -> None:
        self._taus = np.array(taus)
        self._first_tau = first_tau
        self._initial_loss = initial_loss
        self._interval_s = interval_s
        self.reset(0)

    def reset(self, seed: int) -> None:
        """Start a job."""
        # These arrays have one element at first, and become [N] by broadcasting.
        self._tau: NDArray[np.float64] = np.array([float(self._first_tau)])
        self._num_rounds = np.zeros(1)
        self._waited_s = np.zeros(1)

    def choose_taus(self, raw: RawState) -> NDArray[np.int64]:
        """The next tau of each of N episodes, [N].

        Rounds that pass without an observation are assumed as long as the last one.
        """
        assert raw.job is not None, "a rule for tau needs a training job"
        num_rounds, last_round_s, loss = (
            raw.job[JOB_ROW[name]] for name in ("num_rounds", "last_round_s", "loss")
        )
        waited_s = self._waited_s + (num_rounds - self._num_rounds) * last_round_s
        is_over = waited_s >= self._interval_s

        by_loss = np.ceil(self._first_tau * np.sqrt(loss / self._initial_loss))
        lowered = np.where(by_loss < self._tau, by_loss, np.ceil(SHRINK * self._tau))
        self._tau = np.where(is_over, lowered, self._tau)
        self._waited_s = np.where(is_over, 0.0, waited_s)
        self._num_rounds = num_rounds.copy()
        return _round_taus(self._tau, self._taus)

    def __str__(self) -> str:
        return f"from {self._first_tau}, less every {self._interval_s:.3g} s"


class ThresholdTau(NamedTuple):
    """One tau for each of four cases: a slow or fast uplink, and a busy or quiet device."""

    taus: tuple[int, ...]
    """For quiet and fast, quiet and slow, busy and fast, busy and slow."""
    slow_bytes_per_s: float
    """The uplink is slow below this estimated rate."""
    busy_per_s: float
    """The device is busy above this estimated rate of requests."""

    def reset(self, seed: int) -> None:
        """Does nothing, because the rule has no memory."""

    def choose_taus(self, raw: RawState) -> NDArray[np.int64]:
        """The next tau of each of N episodes, [N], by its request rate and uplink rate."""
        quiet, quiet_slow, busy, busy_slow = self.taus
        is_slow = raw.uplink_rate_bytes_per_s < self.slow_bytes_per_s
        is_busy = raw.arrival_rate_per_s > self.busy_per_s
        if_busy = np.where(is_slow, busy_slow, busy)
        if_quiet = np.where(is_slow, quiet_slow, quiet)
        return np.where(is_busy, if_busy, if_quiet)

    def __str__(self) -> str:
        quiet, quiet_slow, busy, busy_slow = self.taus
        return (
            f"{quiet}, and {busy} above {self.busy_per_s:.3g} requests/s;"
            f" below {format_bandwidth(self.slow_bytes_per_s)} {quiet_slow} and {busy_slow}"
        )


class RoundTimeTau(NamedTuple):
    """A tau that grows with the time of a round, so it also follows the links of the other clients.

    It is the one of `taus` that is nearest to factor * (time of a round / time of a local step) ^
    power.
    """

    taus: tuple[int, ...]
    step_s: float
    factor: float
    power: float

    def reset(self, seed: int) -> None:
        """Does nothing, because the rule has no memory."""

    def choose_taus(self, raw: RawState) -> NDArray[np.int64]:
        """The next tau of each of N episodes, [N].

        The present round counts if it has already taken longer than the last.
        """
        assert raw.job is not None, "a rule for tau needs a training job"
        round_s = np.maximum(raw.job[JOB_ROW["last_round_s"]], raw.job[JOB_ROW["since_s"]])
        return _round_taus(self.factor * (round_s / self.step_s) ** self.power, np.array(self.taus))

    def __str__(self) -> str:
        return f"{self.factor:.2g} x (steps that a round lasts) ^ {self.power:g}"


def _round_taus(wanted: NDArray[np.float64], taus: NDArray[np.int64]) -> NDArray[np.int64]:
    """The nearest of `taus` to each of `wanted` [N], on a logarithmic scale."""
    distances = np.abs(np.log(np.maximum(wanted, 1)[:, None] / taus))
    nearest: NDArray[np.int64] = taus[distances.argmin(axis=1)]
    return nearest
