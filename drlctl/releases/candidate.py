"""A candidate release during its rollout: the nodes fetch it, and it may then have a canary.

In a canary, the candidate and the present release take turns to decide. This module prices each
request, and canary.py compares the costs. A release is a numbered set of model versions, policies
and settings. The Supervisor keeps one Candidate, and takes it through its steps. A device reports
each request's origin: its observation, the digest of the policy that was asked, and its turn in the
canary.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.envs import objective
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.releases.canary import Canary, CanaryState
from drlctl.runtime.artifacts.release import StoredRelease
from drlctl.runtime.messages import ANSWERED, DecisionOrigin, Ended, Outcome, ReleaseRef
from drlctl.runtime.messages.verdict import format_slo
from drlctl.site.releases import RolloutMode
from drlctl.site.site_config import list_changes, parse_site_config

NO_REQUESTS_S = 5.0
"""Time without a request from a device after which a canary reports that it waits for it."""
DESCRIBED_KEYS = ("model", "other_models", "workload.deadline_s")
"""The settings whose changes have their own words."""
FAILURES_OF_POLICY = ("no_decision", "bad_decision", "late_decision", "peer_lost")
"""The reasons for which the fallback replaces a decision.

`peer_lost` covers a policy that keeps choosing an absent tier.
"""


class LoadedRelease:
    """A release with its policies, by model.

    The controller needs them to price and to explain requests.
    """

    def __init__(self, stored: StoredRelease, policies: dict[str, ModelPolicy]) -> None:
        self.release, self.file = stored
        self.scenario = parse_site_config(self.release.site_config)
        self.policies = policies
        self.comparers = {
            model: RequestComparer(policy.cost_model) for model, policy in policies.items()
        }

    def make_ref(self) -> ReleaseRef:
        """The release and the limit for drift, as a Rollout names them."""
        file = self.file
        return ReleaseRef(
            number=self.release.number,
            sha256=file.sha256,
            num_bytes=file.num_bytes,
            max_drift=self.scenario.site.max_drift,
        )

    def find_policy(self, origin: DecisionOrigin) -> ModelPolicy | None:
        """The policy that was asked to decide this request.

        The result is None if that policy does not belong to this release.
        """
        policy = self.policies.get(origin.observation.model)
        if policy is not None and policy.digest == origin.digest:
            return policy
        return None


def describe_changes(before: LoadedRelease, after: LoadedRelease) -> list[str]:
    """What a release changes, in a few words for each model, policy, setting and move."""
    changes = []
    slos_s = [each.scenario.workload.deadline_s for each in (before, after)]
    if slos_s[0] != slos_s[1]:
        changes.append(f"SLO: {format_slo(slos_s[0])} -> {format_slo(slos_s[1])}")

    for model in before.policies | after.policies:
        changes += _describe_model(model, before, after)

    settings = list_changes(before.release.site_config, after.release.site_config)
    changes += [line for key, line in settings.items() if key not in DESCRIBED_KEYS]

    old_moves, new_moves = before.release.moves, after.release.moves
    changes += [f"{one.source} moves to {one.target}" for one in new_moves if one not in old_moves]
    changes += [f"{one.source} no longer moves" for one in old_moves if one not in new_moves]

    digests = [[policy.digest for policy in each.policies.values()] for each in (before, after)]
    if not changes and digests[0] != digests[1]:
        return ["the policy's cost model"]
    return changes


def _describe_model(model: str, before: LoadedRelease, after: LoadedRelease) -> Iterator[str]:
    old, new = before.policies.get(model), after.policies.get(model)
    if old is None or new is None:
        yield f"{model} is {'added' if old is None else 'removed'}"
        return

    old_version, new_version = (each.release.versions.get(model) for each in (before, after))
    if old_version != new_version:
        yield f"version of {model}: {old_version} -> {new_version}"
    if old.name != new.name:
        yield f"policy of {model}: {old.name} -> {new.name}"
    elif old.trained_at != new.trained_at:
        yield f"another trained agent for {model}"


class Candidate:
    """A release that should replace `present`.

    `state`: the state of its canary before the controller restarted.

    A canary prices the requests of both releases with the candidate's objective weights, because
    those say what the owner wants now.
    """

    def __init__(
        self,
        loaded: LoadedRelease,
        present: LoadedRelease,
        mode: RolloutMode,
        state: CanaryState | None = None,
    ) -> None:
        self.loaded = loaded
        self.number = loaded.release.number
        self.name = f"release {self.number}"
        self.changes = describe_changes(present, loaded)
        before = present.release.versions
        after = loaded.release.versions
        # A named policy is a heuristic, class or agent that decides in place of the policy's
        # network. A device may refuse to run it.
        self.needs_fetching = not after.items() <= before.items() or any(
            policy.policy_spec for policy in loaded.policies.values()
        )
        """Whether nodes may need a long time to prepare the release, or may refuse it."""
        self._tested: dict[str, RequestComparer] = {}
        """The models whose policy or version changes.

        Each has a comparer with the present cost model and the candidate's objective.
        """
        for model, new in loaded.policies.items():
            old = present.policies.get(model)
            if old is None:
                continue
            if old.digest != new.digest or before.get(model) != after.get(model):
                self._tested[model] = RequestComparer(
                    replace(old.cost_model, objective=new.cost_model.objective)
                )
        self.mode: RolloutMode = "direct" if mode == "trial" and not self._tested else mode
        """`direct` means without a canary.

        A release that changes no policy or version of a present model has nothing to test.
        """
        self.canary: Canary | None = None
        """The release's canary; None while the nodes fetch the release."""
        self.silent: list[str] = []
        """The devices that have lately had no request for its canary."""
        self._counted_at_s: dict[str, float] = {}
        """Device -> when the canary last counted a request of it, or else first saw it."""
        if state is not None:
            self.begin_canary(state)

    def begin_canary(self, state: CanaryState | None = None) -> None:
        """Start the canary once the nodes are ready, or continue it from `state`."""
        models = [policy.cost_model for policy in self.loaded.policies.values()]
        miss_costs = [
            objective.compute_cost(
                one.objective, Outcome(request_id=0, status="deadline", deadline_s=one.deadline_s)
            )
            for one in models
        ]
        self.canary = Canary(max(miss_costs), state)

    @property
    def counted_at_s(self) -> float:
        """When its canary last had a request or a new device."""
        return max(self._counted_at_s.copy().values(), default=-math.inf)

    def find_silent(self, devices: Collection[str], at_s: float) -> None:
        """Set `silent`, given the names of the connected devices."""
        if self.canary is not None:
            self._counted_at_s = {name: self._counted_at_s.get(name, at_s) for name in devices}
            self.silent = [
                name
                for name, counted_at_s in self._counted_at_s.items()
                if at_s - counted_at_s >= NO_REQUESTS_S
            ]

    def count(self, device: str, ended: Ended, origin: DecisionOrigin, at_s: float) -> None:
        """Add a request to the canary. The cost of an answered request is adjusted in two ways.

        The price of the least expected error of its model's version is subtracted. Two versions may
        have been tested on different examples, and a large constant would hide that one is much
        slower. The prices that the device's goals put on bytes and energy are added, up to the cost
        of a miss.
        """
        model = origin.observation.model
        if self.canary is None or model not in self._tested:
            return

        self._counted_at_s[device] = at_s
        if origin.is_unfit:  # its client would get an error once the candidate is in use
            ended = replace(ended, status="bad_input")

        # The candidate's policy was asked for this request, or else that of the present release.
        if self.loaded.find_policy(origin):
            comparer = self.loaded.comparers[model]
        else:
            comparer = self._tested[model]

        cost = comparer.compute_cost(ended)
        if ended.status in ANSWERED:
            cost -= comparer.cost_model.objective.error * min(comparer.cost_model.expected_error)
            _, per_byte, per_joule = origin.observation.prices
            budget_cost_in_misses = min(
                per_byte * ended.link_bytes[0] + per_joule * ended.energy_joules, 1.0
            )
            cost += budget_cost_in_misses * objective.price_miss(
                comparer.cost_model.objective, comparer.cost_model.deadline_s
            )

        is_decided = origin.reason not in FAILURES_OF_POLICY
        self.canary.add(
            device,
            model,
            origin.turn,
            cost,
            has_failed=ended.status not in ANSWERED,
            is_decided=is_decided,
        )
