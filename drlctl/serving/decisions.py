"""The choice between a policy and the queue price for each request. Devices and the controller both use it.

    observation of the bundle's model, finite scores           the learned policy decides      policy
    ... of another model that has a cost model                 the queue price decides         unknown_model
    ... of any other model                                     refused: the device falls back  unknown_model
    ... of a device whose machines or links have drifted       the corrected rule decides      drift
    ... on which the network's output is not finite            the queue price decides         non_finite
    ... on which the queue price has no answer either          refused: the device falls back  no_decision

The queue price uses the cost model in the bundle.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import NoDecision, Policy
from drlctl.envs.cost.latency import MAX_SECONDS
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.artifacts.release import StoredRelease
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.messages import Decided, Observation, Reason, Refused, ReleaseRef
from drlctl.runtime.messages.common import LARGEST
from drlctl.serving.drift import DriftWatch

REFITTED = (
    "peer_timeout_s",
    "heartbeats_keep_radio_awake",
    "device_s",
    "edge_s",
    "cloud_s",
    "files",
    "overheads",
    "link_ranges",
    "shortest_gap_s",
    "queue_factors",
    "fleet_factors",
    "relieves_overload",
)
"""The fields of a cost model that a learner may change.  The first two differ only from those of older bundles."""
REFITTED_WITH_SPEEDS = (
    "speeds",
    "tier_cores",
    "uplink",
    "wan",
    "uplink_down_bytes_per_s",
    "wan_down_bytes_per_s",
    "uplink_bytes",
    "wan_bytes",
    "deadline_s",
)
"""Further ones if it names its speeds.  Such a cost model begins with assumptions about links, pictures and deadlines."""
MAX_FITTED = 32
"""Policies with the speeds of different devices that are kept."""


class Reply(NamedTuple):
    """The message to the device, and its reason."""

    message: Decided | Refused
    reason: Reason

    @property
    def by(self) -> str:
        """`controller`, `fallback`, or `nobody` for a refusal."""
        return self.message.decided_by if isinstance(self.message, Decided) else "nobody"


class LoadedPolicy(NamedTuple):
    """A policy that is ready to decide.  `prepare` makes it from a bundle, in any thread, because that is slow."""

    cost_model: CostModel
    bundle: Bundle | None
    """None for a policy of the user's own."""
    policy: Policy
    rule: Policy
    stored: StoredRelease | None = None
    """Its release; None outside of a controller, and for a policy of the user's own."""

    @property
    def digest(self) -> str:
        """Digest of the bundle; empty without one."""
        return self.bundle.manifest.digest if self.bundle is not None else ""

    def ref(self, max_drift: float) -> ReleaseRef | None:
        """Its release and its limit, as a Rollout names them; None without a release."""
        if self.stored is None:
            return None
        release, file = self.stored
        return ReleaseRef(number=release.number, sha256=file.sha256, num_bytes=file.num_bytes, max_drift=min(max_drift, LARGEST))

    def check_successor(self, other: LoadedPolicy) -> None:
        """Raise InvalidBundle unless `other` may replace this policy.

        It must have the same catalogue, features and taus.  If this one is signed with a trusted key, the other
        must be too, and must not be older.
        """
        if self.bundle is None or other.bundle is None:
            raise InvalidBundle("a policy of your own is loaded only once: restart the controller to change it")
        self.bundle.check_successor(other.bundle)
        other.bundle.check_catalogue(self.bundle.manifest.catalogue_digest)
        other.bundle.check_decides(self.cost_model)

    def check_candidate(self, other: LoadedPolicy) -> None:
        """The same for a learner's policy, which must also keep scenario and objective."""
        self.check_successor(other)
        assert self.bundle is not None
        assert other.bundle is not None
        if differences := other.bundle.other_origin(self.bundle.manifest.provenance.scenario, self.cost_model):
            raise InvalidBundle(f"{differences[0]}; a learner may change neither scenario nor objective")
        check_refitted(self.cost_model, other.cost_model)


def check_refitted(before: CostModel, after: CostModel) -> None:
    """Raise InvalidBundle unless two cost models differ only in what a learner measures."""
    if before.job is not None:
        raise InvalidBundle("a learner cannot adapt a policy that decides a training job, because devices do not report the job's progress")
    refitted = REFITTED + (REFITTED_WITH_SPEEDS if before.speeds is not None and after.speeds is not None else ())
    if changed := [name for name in CostModel.__struct_fields__ if name not in refitted and getattr(before, name) != getattr(after, name)]:
        raise InvalidBundle(f"{changed[0]} differs from that of the bundle in use; give the learner that bundle's scenario and profile")
    per_byte_s = after.files.decode_s_per_byte if after.files is not None else ()
    if len(after.link_ranges) != 2 or max(*after.device_s, *after.edge_s, *after.cloud_s, *per_byte_s) > MAX_SECONDS:
        raise InvalidBundle(f"a learner's bundle must have the rates of both links, and no time above {MAX_SECONDS:g} s")


def prepare(bundle: Bundle, stored: StoredRelease | None = None) -> LoadedPolicy:
    """Make a bundle ready.  `stored`: its release."""
    return prepare_policy(BundlePolicy(bundle), bundle.manifest.cost_model, bundle)._replace(stored=stored)


def prepare_policy(policy: Policy, cost_model: CostModel, bundle: Bundle | None = None) -> LoadedPolicy:
    """Make any policy ready.  The queue price uses the cost model."""
    rule = QueuePrice(cost_model)
    policy.reset(seed=0)
    rule.reset(seed=0)
    return LoadedPolicy(cost_model, bundle, policy, rule)


class GuardedPolicy:
    """Answers observations with one policy, or with a rule where that policy cannot be trusted."""

    def __init__(self, loaded: LoadedPolicy, others: Sequence[CostModel] = ()) -> None:
        """`others`: cost models of other models than the bundle's, for which the queue price decides."""
        self.loaded = loaded
        self.model = loaded.cost_model.model
        self._others = {cost_model.model: QueuePrice(cost_model) for cost_model in others}
        self._fitted: dict[int, LoadedPolicy] = {}
        """By the id of the cost model, which the value keeps alive."""

    def answer(self, observation: Observation, watch: DriftWatch | None = None, *, may_correct: bool = True) -> Reply:
        """Decide one request.  Raises nothing for any observation.

        `watch`: that of the device, with its speeds.  With `may_correct`, its rule decides during drift.
        """
        with np.errstate(all="ignore"):  # values that are not finite are handled below
            loaded = self._on(watch.cost_model) if watch is not None else self.loaded
            return self._answer(loaded, observation, watch if may_correct and watch is not None and watch.beyond else None)

    def _on(self, cost_model: CostModel) -> LoadedPolicy:
        """The policy with a device's cost model."""
        if cost_model.speeds is None or self.loaded.bundle is None:
            return self.loaded
        if id(cost_model) not in self._fitted:
            if len(self._fitted) >= MAX_FITTED:
                del self._fitted[next(iter(self._fitted))]
            self._fitted[id(cost_model)] = prepare(self.loaded.bundle.fitted(cost_model))
        return self._fitted[id(cost_model)]

    def _answer(self, loaded: LoadedPolicy, observation: Observation, corrected: Policy | None) -> Reply:
        if observation.model != self.model:
            return self._foreign(observation)
        if not loaded.cost_model.fits_version(observation.version):
            text = f"this controller decides for version {loaded.cost_model.model_version} of {self.model}, not for {observation.version}"
            return Reply(Refused(request_id=observation.request_id, message=text), "unknown_model")
        if corrected is not None and not (observation.job is not None and observation.job.tau_due):  # the rule decides no tau
            return _fall_back(corrected, observation, "drift")
        try:
            decision = loaded.policy.decide(observation)
        except (NoDecision, ArithmeticError, ValueError):
            return _fall_back(loaded.rule, observation, "non_finite")
        return Reply(Decided(request_id=observation.request_id, decision=decision), "policy")

    def _foreign(self, observation: Observation) -> Reply:
        rule = self._others.get(observation.model)
        if rule is not None:
            return _fall_back(rule, observation, "unknown_model")
        text = f"this controller decides for model {self.model!r}, not for {observation.model!r}"
        return Reply(Refused(request_id=observation.request_id, message=text), "unknown_model")


def _fall_back(rule: Policy, observation: Observation, reason: Reason) -> Reply:
    try:
        decision = rule.decide(observation)
    except (NoDecision, ArithmeticError, ValueError) as exc:
        return Reply(Refused(request_id=observation.request_id, message=f"{reason}, and the rule has no decision: {exc}"), "no_decision")
    return Reply(Decided(request_id=observation.request_id, decision=decision, decided_by="fallback", reason=reason), reason)
