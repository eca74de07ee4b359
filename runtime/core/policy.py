"""The interfaces of the policies in a device's own process.

A `DevicePolicy` decides the requests for one model. Its `Fallback` is a heuristic that decides when
the policy gives no decision. A `PolicyStore` makes a DevicePolicy from the files of a release. A
bundle is a learned policy as files. agents/device/device_policy.py implements these interfaces.

A cost model predicts the time and energy of decisions. Drift means that measurements are far from
these predictions. An `Allowance` says which lossy choices, those that can change a response, the
device's owner permits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import (
    DEFAULT_ALLOWANCE,
    Allowance,
)
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.migrations import migrate_allowance
from drlctl.runtime.energy.model import ComputePower
from drlctl.runtime.inference.calibration import EscalationRates
from drlctl.runtime.messages import (
    TIERS,
    Decision,
    DeviceReport,
    Drift,
    NodeTelemetry,
    Observation,
    Outcome,
    Reason,
)
from drlctl.runtime.messages.common import LARGEST
from drlctl.runtime.messages.goals import DeviceGoals


class RequestLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    """The owner's limits for all requests of a device.

    On a site, each Rollout has them, so they do not depend on a release's fate.
    """

    deadline_s: float = 0.0
    """Latency SLO of requests without a deadline of their own; 0 leaves it to the clients."""
    max_similarity: float = 1.0
    """The privacy limit. A tenant or a request may have a stricter one."""
    allowance: Allowance = DEFAULT_ALLOWANCE
    """Which lossy choices policies, the fallback and backups may use."""
    goals: DeviceGoals = DeviceGoals()
    timeout_s: float = 0.0
    """The timeout of the requests that have `deadline_s` as their SLO."""
    tenant_similarities: dict[str, float] = {}
    """The privacy limit of each tenant. That of "" applies to all other requests."""
    has_private_data: bool = False
    """Whether training examples must stay on the node."""
    max_distances: dict[str, int] = {}
    """For each tier, the `max_distance` of its cache; -1 for exact hits only.

    A cache with a laxer setting serves only exact hits.
    """
    filter_threshold: float = LARGEST
    """The frame filter's `threshold`; -1 without one.

    A filter with a laxer setting skips no frames.
    """
    neighbours: tuple[str, ...] = ()
    """The patterns of the devices that may share. The controller applies them to memberships."""
    forbids_camera: bool = False
    """Whether the codec `camera` is forbidden, which shows more than the model's input."""

    def find_max_similarity(self, tenant: str) -> float:
        """The privacy limit for a tenant's requests."""
        of_others = self.tenant_similarities.get("", 1.0)
        return min(self.max_similarity, self.tenant_similarities.get(tenant, of_others))


DEFAULT_LIMITS = RequestLimits()


def decode_limits(data: bytes, known: RequestLimits) -> RequestLimits:
    """The limits in a JSON document.

    If it is unreadable, this fails closed: the `known` limits apply, but with exact responses only
    and no offloading.
    """
    try:
        limits = msgspec.json.decode(data, type=RequestLimits)
        allowance = migrate_allowance(limits.allowance, data)
    except msgspec.DecodeError, ValueError:
        return replace(
            known,
            max_similarity=0.0,
            allowance=Allowance(degrades=False),
            has_private_data=True,
            max_distances=dict.fromkeys(TIERS, -1),
            filter_threshold=-1,
        )

    return replace(limits, allowance=allowance)


class Fallback(Protocol):
    """A heuristic that decides when no policy does."""

    def __call__(self, observation: Observation) -> Decision:
        """Decide one request."""

    def follow(self, nodes: Sequence[NodeTelemetry]) -> None:
        """Predict with the speeds of these nodes, if the cost model supports that.

        It is fast if they have not changed.
        """

    @property
    def drift(self) -> tuple[Drift, ...]:
        """How far the heuristic's predictions have lately been off."""


class OwnDecision(NamedTuple):
    """What a device's policy has decided, why, and how long that took."""

    decision: Decision | None
    """None if the fallback must decide."""
    reason: Reason
    took_s: float


class DevicePolicy(Protocol):
    """The policy of one model."""

    digest: str
    shown_digest: str
    """The digest in metrics. It differs if another policy stands in for the released one."""
    decisions: tuple[Decision, ...]
    """The policy's action set, including lossy decisions that are not allowed now.

    A baseline without failover, such as `edge-only`, has only its one pinned decision.
    """
    is_stateless: bool
    """Whether its decisions depend only on their observations, so it need not see each request."""

    def keep_to(
        self, manifest: Manifest, allowance: Allowance, rates: EscalationRates = ()
    ) -> None:
        """Restrict the policy to the decisions that the allowance permits.

        It also assumes that cascades escalate at these `rates`. It is fast if nothing has changed.
        """

    @property
    def failure(self) -> str:
        """The last error, if the policy has lately failed often; else empty."""

    @property
    def fallback(self) -> Fallback:
        """The fallback: the queue-price heuristic, with the policy's cost model."""

    def decide(self, observation: Observation) -> OwnDecision:
        """Decide one request. Raises nothing."""

    def find_twin(self, neighbour: str) -> DevicePolicy | None:
        """The same policy with a cost model of its own, whose edge can follow this neighbour.

        It is None if the policy has no such cost model, or runs in another process.
        """

    def read(self, report: DeviceReport, at_s: float) -> None:
        """Take in the speeds in a report, and compare its requests with their predictions."""

    def observe(self, request_id: int, outcome: Outcome) -> None:
        """Record the outcome of the request whose observation had this id. Raises nothing."""


class PolicyStore(Protocol):
    """Verifies a device's policies. That is slow, so another thread does it."""

    def load(
        self,
        policy_spec: str,
        files: Sequence[bytes],
        manifest: Manifest,
        max_drift: float,
        *,
        allowance: Allowance,
        measured_power: ComputePower | None,
        decision_budget_s: float,
    ) -> DevicePolicy:
        """Make a released policy ready.

        Args:
            policy_spec: The heuristic, class or agent that decides; empty for a bundle.
            files: The policy's files from the release.
            manifest: The model for which it decides.
            max_drift: The factor between measured and expected times from which the queue-price
                heuristic decides in place of a bundle.
            allowance: The lossy choices that the owner permits.
            measured_power: If given, it replaces the power of computing in the policy's cost model.
            decision_budget_s: The longest wait for the decision of a class or an agent.

        Raises:
            DrlctlError: The policy is damaged, not allowed on this device, or for another model.
        """
