"""Assigns each request of a device to a release, which determines model version and policy.

In a canary, the release in use and the candidate take turns. A turn is a period in which one of
them gets the requests, and the controller announces it. After MAX_TURN_REQUESTS in one turn the
release in use takes over, in case the controller has failed.

A client prepares its input for one version, and names it. The device takes any version that it
holds for its rollout, and each Outcome tells the client if the next request should have another. So
clients follow the turns of a canary, and the change to a new release.
"""

from __future__ import annotations

from collections.abc import Mapping

from drlctl.runtime.core.device.intake import Assigned
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.core.policy import DevicePolicy
from drlctl.runtime.messages.releases import MAX_TURN_REQUESTS
from drlctl.runtime.node.features.releases import HeldRelease, Releases


class Policies:
    """Assigns the requests of a device to its releases."""

    def __init__(self, releases: Releases) -> None:
        self._releases = releases
        self._counted: tuple[object, int] = (None, 0)
        """The `_turn_key` of a canary's last request, and the number of requests with that key.

        Another key starts again from 0.
        """

    def assign(self, model: str, version: str, *, takes_turns: bool = True) -> Assigned | None:
        """The model and the policy for the next request.

        The result is None if the device does not serve this model in this version.
        `version`: empty for any. Without `takes_turns`, the request is no part of a canary.
        """
        due, turn = (
            self._find_due()
            if takes_turns and self._releases.rollout.turn
            else (self._releases.present, None)
        )
        if (hosted := due.models.get(model)) is not None and version in ("", hosted.version):
            if turn is not None:
                self._counted = (self._turn_key, self._num_in_turn + 1)
            return Assigned(hosted, due.policies.get(model), turn, due.number)

        # The release whose turn it is lacks this model or version. Another one may have it, but
        # then the request is no part of a canary.
        for release in self._releases.held:
            if (hosted := release.models.get(model)) is not None and version in (
                "",
                hosted.version,
            ):
                return Assigned(hosted, release.policies.get(model), None, release.number)
        return None

    def find_next_model(self, model: str) -> HostedModel | None:
        """The version that the next request for a model should have; None for an unknown model."""
        return self._find_due()[0].models.get(model)

    @property
    def present(self) -> Mapping[str, DevicePolicy]:
        """The policies in use, by model."""
        return self._releases.present.policies

    @property
    def held(self) -> set[DevicePolicy]:
        """All policies that are ready. Releases share one that has not changed."""
        return {policy for release in self._releases.held for policy in release.policies.values()}

    def _find_due(self) -> tuple[HeldRelease, int | None]:
        """The release whose turn it is, and the number of that turn."""
        releases = self._releases
        turn = releases.rollout.turn
        if (
            turn is None
            or self._num_in_turn >= MAX_TURN_REQUESTS
            or (candidate := releases.candidate) is None
        ):
            return releases.present, None
        return candidate if turn.is_candidates else releases.present, turn.number

    @property
    def _turn_key(self) -> object:
        return self._releases.rollout.candidate, self._releases.rollout.turn

    @property
    def _num_in_turn(self) -> int:
        key, number = self._counted
        return number if key == self._turn_key else 0
