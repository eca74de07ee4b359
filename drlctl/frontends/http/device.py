"""The device whose event loop serves the HTTP API.

Its models and limits are read from its state machine, so they are always current.
"""

from __future__ import annotations

from drlctl.client.submitter import DEADLINE_S, ServedModel
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.errors import UnknownModel, describe_unknown_name
from drlctl.runtime.node.features.releases import Releases
from drlctl.runtime.node.process import NodeLoop


class LocalDevice:
    """Only tasks of the node's event loop may use it."""

    def __init__(self, node: NodeLoop) -> None:
        assert isinstance(node.machine, DeviceMachine), "only devices serve the API"
        calls = node.frontend_calls
        self.submit = calls.submit
        self.confirm = calls.confirm
        self.shed = calls.shed
        self.shedder = node.machine.shedder
        self.make_room = calls.make_room
        self.try_image = calls.try_image
        self.throttle = node.throttle
        self._node = node.machine.node
        self.count_refusal = node.machine.slo.count_frontend_refusal
        self.count_cancellation = node.machine.slo.count_frontend_cancellation
        self._assigner = node.machine.assigner

    @property
    def model_names(self) -> tuple[str, ...]:
        """The models of the release in use."""
        return self._node.models.names

    @property
    def is_sick(self) -> bool:
        """Whether the device cannot compute. It still offloads."""
        return self._node.is_sick

    def find_model(self, name: str, version: str) -> ServedModel:
        """A model in this version; if that is empty, in the one that the next request should use.

        Raises UnknownModel.
        """
        hosted = self._assigner.find_next_model(name) or self._node.models.in_use.get(name)
        if hosted is None:
            raise UnknownModel(describe_unknown_name("model", name[:100], self.model_names))

        manifest = hosted.manifest
        if version not in ("", hosted.version):
            held = self._find_held(name)
            if version not in held:
                raise UnknownModel(f"the device has only version {hosted.version} of {name}")
            manifest = held[version]

        limits = self._node.limits
        return ServedModel(
            manifest,
            self._node.is_emulated,
            limits.deadline_s or DEADLINE_S,
            limits.timeout_s,
            num_breaks=0,
        )

    def list_rollout_versions(self, name: str) -> list[ServedModel]:
        """All versions of a model that the device serves during a rollout; empty at other times."""
        if not self._node.models.other_versions:
            return []
        return [self.find_model(name, version) for version in self._find_held(name)]

    def _find_held(self, name: str) -> dict[str, Manifest]:
        return {
            hosted.version: hosted.manifest
            for release in self._node.get_feature(Releases).held
            if (hosted := release.models.get(name))
        }
