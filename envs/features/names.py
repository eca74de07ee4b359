"""The names of the features that a network or an agent was trained on.

A name keeps its meaning in all later versions of drlctl, which may add features anywhere. So
whatever is stored with these names can be given the same inputs as in its training.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

PRUNED_SCHEMA = 6
"""The number of the features of drlctl 0.3.0, which pruned_encoder.py computes."""
NAMED_SCHEMA = 9
"""The last number of a set of features. It stands for any set that is stored by its names."""


class Columns(NamedTuple):
    """The positions of a network's inputs among all features, and the numbers of all features."""

    state: list[int]
    candidates: list[int]
    state_size: int
    candidate_size: int


class FeatureNames(msgspec.Struct, frozen=True, kw_only=True):
    """The names of the columns of `state`, `candidates` and `taus`, in their order."""

    state: tuple[str, ...]
    candidates: tuple[str, ...]
    taus: tuple[str, ...] = ()

    @property
    def schema(self) -> str:
        """The number of these features, by which drlctl 0.4.0 tells whether it has them."""
        numbers = (number for number, names in NUMBERED.items() if names == self)
        return next(numbers, str(NAMED_SCHEMA))

    def list_missing(self, available: FeatureNames) -> list[str]:
        """The names that `available` lacks."""
        pairs = zip(msgspec.structs.astuple(self), msgspec.structs.astuple(available), strict=True)
        return [name for own, others in pairs for name in own if name not in others]

    def locate(self, available: FeatureNames, *, of_taus: bool = False) -> Columns:
        """Find these features among the available ones. With `of_taus`, taus are the candidates."""
        own = self.taus if of_taus else self.candidates
        others = available.taus if of_taus else available.candidates
        state = _find_columns(self.state, available.state)
        return Columns(state, _find_columns(own, others), len(available.state), len(others))


def read_feature_number(feature_schema: str) -> int:
    """The number in a text like "6+job"; 0 if it has none."""
    number = feature_schema.partition("+")[0][:9]
    return int(number) if number.isdecimal() else 0


def _find_columns(names: Sequence[str], available: Sequence[str]) -> list[int]:
    return [available.index(name) for name in names]


_STATE_8 = (
    "device_backlog", "edge_backlog", "cloud_backlog", "uplink_queue", "wan_queue", "uplink_delay",
    "wan_delay", "edge_age", "cloud_age", "deadline", "uplink_overdue", "mean_edge_backlog",
    "uplink_log_rate", "wan_log_rate", "uplink_age", "edge_reachable", "cloud_reachable",
    "device_num_own", "edge_num_own", "edge_num_waiting", "num_in_flight", "arrivals",
    "uplink_trend", "uplink_spread", "log_gap", "arrival_trend", "neighbours_load",
    "mean_neighbours_load", "radio_idle", "latency_price", "error_price", "byte_price",
    "joule_price", "log_others", "log_stakes", "crowd", "others_on_edge", "others_on_wan",
    "others_in_cloud", "least_miss", "least_error", "least_device_load", "local_extra_cost",
    "local_load", "offloaded_extra_cost", "offloaded_load", "degraded_load", "degraded_error",
)  # fmt: skip
_CANDIDATES_8 = (
    "extra_cost", "cost", "miss", "error", "contention_miss", "others_imposed", "latency",
    "uplink_s", "wan_s", "device_imposed", "uplink_imposed", "edge_imposed", "wait", "device_s",
    "edge_s", "cloud_s", "device_load", "edge_load", "uplink_load",
)  # fmt: skip
_JOB_8 = (
    "job_rounds", "job_log_tau", "job_steps", "job_since", "job_round", "job_log_loss", "job_drop",
    "job_drift", "job_outstanding", "job_due",
)  # fmt: skip
_TAUS_8 = ("distance", "log_tau", "log_change", "compute", "send", "uplink_share", "bias")
_STATE_6 = _STATE_8[: _STATE_8.index("log_stakes") + 1]

NUMBERED = {
    "6": FeatureNames(state=_STATE_6, candidates=_CANDIDATES_8),
    "6+job": FeatureNames(state=_STATE_6 + _JOB_8, candidates=_CANDIDATES_8, taus=_TAUS_8),
    "8": FeatureNames(state=_STATE_8, candidates=_CANDIDATES_8),
    "8+job": FeatureNames(state=_STATE_8 + _JOB_8, candidates=_CANDIDATES_8, taus=_TAUS_8),
}
"""The features of drlctl 0.3.0 and 0.4.0, whose files have only this number. They never change."""


def get_default_features(*, has_job: bool) -> FeatureNames:
    """The features in the environments' default observation, on whose shapes programs rely."""
    return NUMBERED["8+job" if has_job else "8"]
