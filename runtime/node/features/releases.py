"""The releases that a node holds: the one in use, and a candidate beside it.

    Rollout --> LoadRelease --> ReleaseLoaded --> in use --> KeepRelease
                                                  no longer named or needed --> DropModel

A release is a numbered set of models, policies and settings. A candidate is a release that a canary
compares with the one in use. The controller sends a `Rollout`, which names the release that the
node should use (`present`), and perhaps a candidate. The owner's limits come in the Rollout itself.
They apply first, whatever becomes of the releases. The release in use serves until the next one is
ready, so a change loses no request. A release that cannot be loaded changes nothing. If a release
changes the node's configuration, the node applies that in place, and only then uses the release.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from drlctl.runtime.core.events import (
    CancelLoad,
    ConnectionChanged,
    DropModel,
    Instruction,
    KeepLimits,
    KeepRelease,
    LoadRelease,
    ModelCopied,
    Note,
    Received,
    ReleaseLoaded,
    Tick,
)
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.core.plugins import Extension, Notice
from drlctl.runtime.core.policy import DEFAULT_LIMITS, DevicePolicy, RequestLimits, decode_limits
from drlctl.runtime.messages import ReleaseRef, ReleaseView, Rollout, StatusReport
from drlctl.runtime.messages.health import MAX_ERROR_CHARS

RETRY_S, LONGEST_RETRY_S = 2.0, 60.0
"""First and longest pause before a release that failed to load is tried again.

The pause doubles. The disk may have room by then.
"""
LINGER_S = 10.0
"""How long a model version that no release names is kept after its last use.

A device that is late is thus still served.
"""
HANDOVER_S = 2.0
"""How long a replaced release stays available.

Busy clients thus hear of the next version before theirs is refused.
"""


@dataclass(frozen=True, slots=True, eq=False)
class HeldRelease:
    """A release that is ready for requests."""

    ref: ReleaseRef | None
    """The reference to the release; None for the node's own models and policy."""
    models: Mapping[str, HostedModel]
    policies: Mapping[str, DevicePolicy] = field(default_factory=dict)
    """The policy of each model; empty on edges and clouds."""
    moved_to: str | None = None
    """The address to which this edge sends its devices."""
    limits: RequestLimits = DEFAULT_LIMITS
    """The limits of a node that starts with it."""
    error: str = ""
    """Why the device has started with only a part of it. It is then loaded again."""
    settings: object = None
    """The node's configuration under this release; None if releases do not change it."""

    @property
    def number(self) -> int:
        """The release's number; 0 for the node's own models and policy."""
        return self.ref.number if self.ref is not None else 0


@dataclass(slots=True)
class _Wanted:
    """A release of the controller's rollout, on its way to being ready."""

    held: HeldRelease | None = None
    """None until it is loaded."""
    has_other_settings: bool = False
    """Whether it is loaded once more, to apply its settings."""
    error: str = ""
    load_at_s: float = 0.0
    """Earliest time of the next attempt to load it."""
    pause_s: float = RETRY_S


class Releases(Extension):
    """Follows the rollouts of a node's controller, and gives the node its models and limits.

    `present`: the release at the start. `settings`: the configuration with which the node starts.
    """

    handles = (Rollout, ReleaseLoaded, ConnectionChanged, Tick)

    def __init__(self, node: NodeMachine, present: HeldRelease, settings: object = None) -> None:
        node.limits = present.limits
        node.is_on_site = present.ref is not None
        node.release_number = present.number
        self.present = present
        """The release in use. It lags behind `rollout.present` until that one is ready."""
        self.rollout = Rollout(present=present.ref)
        self.is_connected = False
        """Whether the controller has answered on the present connection."""
        self.loading: ReleaseRef | None = None
        """The release that is being loaded.

        Only one is loaded at a time, whatever the controller sends.
        """
        self._node = node
        self._settings = settings
        self._wanted = (
            {present.ref: _Wanted(None if present.error else present, error=present.error)}
            if present.ref is not None
            else {}
        )
        self._is_cancelled = False
        """Whether the node has asked to cancel the load of `loading`."""
        self._former: HeldRelease | None = None
        """The release that was last replaced, or dropped from a canary.

        It stays ready for HANDOVER_S.
        """
        self._former_until_s = -math.inf

    @property
    def candidate(self) -> HeldRelease | None:
        """The rollout's candidate, if it is ready.

        It is None unless the node uses the release with which the candidate is compared.
        """
        ref = self.rollout.candidate
        if ref is not None and self.present.ref == self.rollout.present:
            return self._wanted[ref].held
        return None

    @property
    def held(self) -> list[HeldRelease]:
        """The release in use, then the others that are ready."""
        ready = (self.present, *[each.held for each in self._wanted.values()], self._former)
        return [release for release in dict.fromkeys(ready) if release is not None]

    @property
    def view(self) -> ReleaseView:
        """What the node runs, for its controller and its status."""
        return ReleaseView(
            present=self.present.number,
            held=tuple(
                release.ref.number for release in self.held if release.ref and not release.error
            ),
            error=next((each.error for each in self._wanted.values() if each.error), ""),
        )

    @property
    def _is_settled(self) -> bool:
        """Whether there is nothing to load, swap or drop."""
        has_others = (
            self.rollout.candidate
            or self._former
            or self.present.error
            or self._node.models.other_versions
        )
        is_in_use = self.rollout.present == self.present.ref and self._fits(self.present)
        return is_in_use and not has_others

    def _fits(self, release: HeldRelease) -> bool:
        """Whether the node has the configuration that a release gives it."""
        return release.settings is None or release.settings == self._settings

    # ------------------------------------------------------------ events

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Process an event, and return the instructions that follow from it."""
        match event:
            case Received(source="controller", message=Rollout() as rollout):
                return self.on_rollout(rollout, event.at_s)
            case ReleaseLoaded():
                # A node with models of its own copies none, and keeps those that it has.
                copied = {one.manifest.model: self._host(one, event.at_s) for one in event.models}
                return self.on_loaded(event, copied or self.present.models)
            case ConnectionChanged(source="controller", change="opened" | "closed"):
                # Also for a new connection, until the controller answers a report.
                self.is_connected = False
            case Tick() if not self._is_settled:
                return [*self.advance(event.at_s), *self._drop_unused(event.at_s)]
        return ()

    def describe(self, status: StatusReport, at_s: float) -> StatusReport:
        """Add the releases to the node's status."""
        return replace(status, release=self.view)

    def on_rollout(self, rollout: Rollout, at_s: float) -> list[Instruction]:
        """Follow the releases that the controller names in a rollout.

        It sends one after each report.
        """
        was_connected = self.is_connected
        self.is_connected = True
        if was_connected and rollout == self.rollout:
            return []

        out: list[Instruction] = []
        if rollout.limits and (rollout.limits != self.rollout.limits or not was_connected):
            self._apply_limits(decode_limits(rollout.limits, self._node.limits))
            out.append(KeepLimits(rollout.limits))

        # Only a device in a canary has a `turn`. If that canary is over, clients may still name the
        # versions of its candidate.
        tried = self.candidate if self.rollout.turn is not None else None
        if tried is not None and tried.ref != rollout.candidate:
            self._retire(tried, at_s)

        self.rollout = rollout
        self._wanted = self._find_wanted(rollout)
        if not was_connected:  # a new connection ends the pauses between attempts
            for wanted in self._wanted.values():
                wanted.load_at_s = at_s
        if self.loading and self.loading not in self._wanted and not self._is_cancelled:
            # The rollout no longer names the release that is being loaded.
            self._is_cancelled = True
            out.append(CancelLoad())
        return out + self.advance(at_s)

    def _apply_limits(self, limits: RequestLimits) -> None:
        """Give new limits to the node and its models, whose withdrawn choices stay withdrawn."""
        if limits.allowance != self._node.limits.allowance:
            for hosted in self._node.models.held.values():
                hosted.allowance = replace(limits.allowance, withdrawn=hosted.allowance.withdrawn)
        self._node.limits = limits

    def _find_wanted(self, rollout: Rollout) -> dict[ReleaseRef, _Wanted]:
        """The state of each release that a rollout names.

        A release that was already wanted keeps its state, and one that the node holds is ready at
        once.
        """
        ready = {release.ref: _Wanted(release) for release in self.held if not release.error}
        known = ready | self._wanted
        return {
            ref: known.get(ref) or _Wanted()
            for ref in (rollout.present, rollout.candidate)
            if ref is not None
        }

    def on_loaded(
        self, event: ReleaseLoaded, models: Mapping[str, HostedModel]
    ) -> list[Instruction]:
        """Handle the end of a load.

        Either the release is ready with `models`, or it has failed and is tried again later.
        """
        was_cancelled = self._is_cancelled
        self.loading = None
        self._is_cancelled = False
        wanted = self._wanted.get(event.ref)
        if event.has_applied_settings:
            self._settings = event.settings

        # A cancelled load does not count as a failure.
        if wanted is None or (was_cancelled and event.error):
            return self.advance(event.at_s)

        error = event.error[:MAX_ERROR_CHARS]
        note = Note(
            text="a release cannot be used",
            details={"release": event.ref.number, "reason": error},
            level="warning",
        )
        notes = [note] if error and error != wanted.error else []
        held = HeldRelease(
            event.ref, models, event.policies, event.moved_to, settings=event.settings
        )
        wanted.held = None if error else held
        wanted.error = error
        wanted.load_at_s = event.at_s + wanted.pause_s
        wanted.pause_s = min(2 * wanted.pause_s, LONGEST_RETRY_S)
        return [*notes, *self.advance(event.at_s)]

    def advance(self, at_s: float) -> list[Instruction]:
        """Use the rollout's release as soon as it is ready, and load what is missing."""
        out = self._swap(at_s)
        if at_s >= self._former_until_s:
            self._former = None
        if self.loading is None and self.is_connected:
            self.loading = next(
                (
                    ref
                    for ref, wanted in self._wanted.items()
                    if wanted.held is None and at_s >= wanted.load_at_s
                ),
                None,
            )
            if self.loading:
                is_due = self.loading == self.rollout.present
                applies = is_due and self._wanted[self.loading].has_other_settings
                out.append(LoadRelease(ref=self.loading, applies_settings=applies))
        return out

    def _swap(self, at_s: float) -> list[Instruction]:
        """Replace the release in use by the rollout's, if that is another one and is ready."""
        ref = self.rollout.present
        if ref is None or (release := self._wanted[ref].held) is None:
            return []
        if not self._fits(release):
            self._wanted[ref] = _Wanted(has_other_settings=True)
            return []
        if release is self.present:
            return []

        self._retire(self.present, at_s)
        if release.models != self.present.models:
            self._node.models.use(release.models.values())

        self.present = release
        self._node.is_on_site = True
        self._node.release_number = release.number
        versions = ",".join(f"{name}@{hosted.version}" for name, hosted in release.models.items())
        return [
            KeepRelease(ref=ref),
            Note(
                text="the node uses a release", details={"release": ref.number, "models": versions}
            ),
        ]

    def _retire(self, release: HeldRelease, at_s: float) -> None:
        self._former = release
        self._former_until_s = at_s + HANDOVER_S

    def _host(self, copied: ModelCopied, at_s: float) -> HostedModel:
        """Hold a version of a model that a release has brought, unless the node has it."""
        manifest = copied.manifest
        hosted = self._node.models.held.get((manifest.model, manifest.version))
        if hosted is None:
            hosted = HostedModel(copied.key, manifest, manifest.version, at_s)
            self._node.models.hold(hosted)
        elif manifest.variants[manifest.full_variant].reconstruction_ssim:
            hosted.manifest = manifest  # measurements of privacy do not change the version
        return hosted

    def _drop_unused(self, at_s: float) -> list[Instruction]:
        """Drop model versions that were unused for LINGER_S.

        None is dropped while a release loads, because that may need any version.
        """
        if not self._node.models.other_versions:
            return []
        released = (hosted for release in self.held for hosted in release.models.values())
        for hosted in (
            *self._node.models.in_use.values(),
            *released,
            *(each.hosted for each in self._node.pipeline.requests.values()),
        ):
            hosted.used_at_s = at_s

        unused = [
            hosted
            for hosted in self._node.models.held.values()
            if at_s - hosted.used_at_s > LINGER_S and self.loading is None
        ]
        for hosted in unused:
            self._node.models.drop(hosted)
        return [DropModel(key=hosted.key) for hosted in unused]
