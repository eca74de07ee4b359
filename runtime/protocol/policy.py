"""The interfaces of the policies in a device's own process. drlctl/serving/device_policy.py implements them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.messages import Decision, DeviceReport, Drift, NodeTelemetry, Observation, Reason


class Fallback(Protocol):
    """A rule that decides when no policy does."""

    def __call__(self, observation: Observation) -> Decision:
        """Decide one request."""

    def check_version(self, manifest: Manifest) -> None:
        """Raise InvalidInput if the rule was made for another version of the model."""

    def follow(self, nodes: Sequence[NodeTelemetry]) -> None:
        """Predict with the speeds of these nodes, if the rule's cost model is made for that. It is quick if they have not changed."""

    def read(self, report: DeviceReport, at_s: float) -> None:
        """Compare the rule's predictions with a report."""

    @property
    def drift(self) -> tuple[Drift, ...]:
        """The result of that comparison so far."""


class OwnDecision(NamedTuple):
    """The answer of a device's policy."""

    decision: Decision | None
    """None if the fallback must decide."""
    reason: Reason
    took_s: float


class DevicePolicy(Protocol):
    """A learned policy for one model."""

    digest: str
    model: str

    @property
    def fallback(self) -> Fallback:
        """The queue price on the policy's cost model."""

    def decide(self, observation: Observation) -> OwnDecision:
        """Decide one request. Raises nothing."""


class PolicyStore(Protocol):
    """Verifies a device's policies. That is slow, so another thread does it."""

    def load(self, files: Sequence[bytes], models: Sequence[Manifest], max_drift: float, *, is_trusted: bool) -> DevicePolicy:
        """The policy in the files of a bundle. Raises DrlctlError unless it is intact, trusted, and made for one of the models.

        `is_trusted`: whether a trusted key has signed a release with these files.
        """

    def own(self, models: Sequence[Manifest]) -> DevicePolicy | None:
        """The policy in the device's configuration, if there is one. Raises DrlctlError if the device cannot use it."""
