"""Messages with which a controller gives policies to its devices, which then decide for themselves.

device                             controller
  DeviceReport             ──►
                           ◄──   Rollout: the policies that the device should use; also sent when they change
  BundleQuery(digest)      ──►   if the device does not have one of them
                           ◄──   BundleFound(digest) and the bundle's files
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from drlctl.runtime.messages.artifacts import Sha256
from drlctl.runtime.messages.common import LARGEST, Count

MAX_ERROR_CHARS = 500
MAX_TURN_REQUESTS = 120
"""Most requests of a device in one turn of a trial. So a candidate does not go on deciding if the controller fails."""

Digest = Annotated[str, msgspec.Meta(max_length=64)]
"""The digest of a bundle; empty for none."""


class PolicyRef(msgspec.Struct, frozen=True, kw_only=True):
    """A bundle, and the drift beyond which a rule decides in its place."""

    digest: Sha256
    max_drift: Annotated[float, msgspec.Meta(gt=1.0, le=LARGEST)]


class TrialTurn(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a trial in which one of the two policies decides."""

    number: Count
    is_candidates: bool


class Rollout(msgspec.Struct, frozen=True, kw_only=True, tag=True, omit_defaults=True):
    """Controller to device: the policies that it should use."""

    present: PolicyRef | None = None
    """None if the controller's policy is written in Python. The device then asks for each decision."""
    candidate: PolicyRef | None = None
    """A policy that is being tested."""
    turn: TrialTurn | None = None
    """None unless the device takes part in the candidate's trial."""


class BundleQuery(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Device to controller: asks for the files of a bundle of the Rollout."""

    digest: Sha256


class BundleFound(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Answer to BundleQuery. Three uint8 tensors follow: manifest, weights and signature, which may be empty."""

    digest: Sha256


class PolicyView(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a device gets its decisions."""

    digest: Digest = ""
    """The bundle with which it decides itself."""
    error: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_CHARS)] = ""
    """Why it does not use a bundle of its controller."""
    controller: Literal["none", "connected", "unreachable", "too late"] = "none"
    """`too late`: the device needs the controller's decisions, but no longer waits for them."""

    @property
    def trouble(self) -> str:
        """What is wrong, as the rest of a sentence that begins with the device's name; empty if nothing is."""
        if self.error:
            return f"does not use its controller's bundle: {self.error}"
        if self.controller == "too late":
            return "gets its controller's decisions too late, so its fallback decides: serve a bundle, or raise topology.decision_budget_s"
        if self.controller == "unreachable":
            return f"does not reach its controller, and decides with {f'bundle {self.digest[:12]}' if self.digest else 'its fallback'}"
        return ""


PolicyMessage = Rollout | BundleQuery | BundleFound
