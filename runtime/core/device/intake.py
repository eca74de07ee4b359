"""The intake of a device, which turns a client's Submit into a request.

It checks the input and the options, and applies the limits on unfinished requests.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.accounts import is_used_up
from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest, check_decision
from drlctl.runtime.core.events import Received
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.core.policy import DevicePolicy
from drlctl.runtime.core.request import LONGEST_S, Failed
from drlctl.runtime.core.streams import VideoStreams
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.predictions import list_optional_outputs
from drlctl.runtime.messages import Submit
from drlctl.runtime.transport.codecs import PACKED, is_for_video
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload
from drlctl.runtime.transport.codecs.video import takes_video
from drlctl.runtime.transport.frames import count_frame_bytes


class Assigned(msgspec.Struct, frozen=True):
    """The model and the policy for one request."""

    hosted: HostedModel
    policy: DevicePolicy | None
    """The release's policy for this model; None if it has none."""
    turn: int | None
    """The number of the turn, if the request belongs to a canary."""
    release: int
    """The number of the release; 0 outside a site."""


class Assigner(Protocol):
    """Chooses the model version and the policy of each request.

    runtime/node/features/canary.py implements it.
    """

    def assign(self, model: str, version: str, *, takes_turns: bool = True) -> Assigned | None:
        """The model and the policy for the next request.

        The result is None if the device does not serve this model in this version.
        """

    def find_next_model(self, model: str) -> HostedModel | None:
        """The version that the next request for a model should have; None for an unknown model."""


class Intake:
    """Checks new requests against their model, and against the device's limits and budgets."""

    def __init__(self, node: NodeMachine, assigner: Assigner, ledger: Ledger) -> None:
        self.streams = VideoStreams()
        self._node = node
        self._assigner = assigner
        self._ledger = ledger

    def configure(self, max_in_flight: int) -> None:
        """Use this limit and the node's present tenants from now on."""
        self._max_in_flight = max_in_flight
        tenancy = self._node.spec.tenancy
        self._shares = tenancy.compute_bounds(max_in_flight)
        """Lane -> its most requests in flight.

        Each configured tenant has a lane. If there is only one, all requests use it.
        """
        self._similarities = {tenant.name: tenant.max_similarity for tenant in tenancy.tenants}

    def build(
        self, request_id: int, submit: Submit, event: Received, caller: KnownClient
    ) -> DeviceRequest:
        """The request with this local id. Raises InvalidInput."""
        payload = event.payload
        frame = None
        if submit.video is not None or (submit.stream and self._node.spec.has_video):
            has_privacy_limit = self.find_max_similarity(submit, with_budget=False) < 1
            is_private = has_privacy_limit or self._node.limits.forbids_camera
            frame, payload = self.streams.take(
                caller.number, submit, payload, event.at_s, is_private=is_private
            )

        assigned = self._assigner.assign(
            submit.model, submit.version, takes_turns=not caller.has_episode
        )
        if assigned is None:
            version = self._node.models.find(submit.model).version
            raise InvalidInput(
                f"the device has version {version} of {submit.model}, but the client expects"
                f" {submit.version}; connect again to use the device's version"
            )

        hosted = assigned.hosted
        manifest = hosted.manifest
        is_file = manifest.is_file(payload.specs)
        variant = next(iter(manifest.variants))
        if not is_file:
            manifest.check_tensors(variant, 0, payload.specs)
        _check_wanted_outputs(submit, manifest, payload, is_file=is_file)
        self._check_tenant(submit.tenant)
        _check_codec(payload, is_file=is_file)
        self._check_own_decision(submit, hosted)
        if frame is not None and not _has_pixels(payload, manifest):
            frame = None
        if frame is None and submit.decision is not None and is_for_video(submit.decision.codec):
            raise InvalidInput(
                f"{submit.decision.codec} is for the frames of a video, on a device with PyAV;"
                " choose another codec"
            )

        hosted.allowance = self._node.limits.allowance
        left_s = submit.deadline_s - submit.waited_s
        return DeviceRequest(
            request_id=request_id,
            hosted=hosted,
            payload=payload,
            input_bytes=count_frame_bytes(payload.frames),
            is_file=is_file,
            scale=1.0 if is_file else manifest.measure_scale(variant, 0, payload.specs),
            tenant=submit.tenant,
            fresh=submit.fresh or submit.exact,
            wants_exact=submit.exact or not (is_file or manifest.fits_all_variants(payload.specs)),
            wants_objects=submit.wants_objects,
            wants_map=submit.wants_map,
            omitted=submit.omitted,
            video=frame,
            sender=event.peer,
            arrived_at_s=event.at_s,
            deadline_s=submit.deadline_s,
            due_at_s=event.at_s + min(max(0.0, left_s), LONGEST_S),
            expires_at_s=event.at_s + min(max(0.0, left_s + submit.grace_s), LONGEST_S),
            submit=submit,
            lag_s=event.lag_s,
            caller=caller,
            policy=assigned.policy,
            turn=assigned.turn,
            release=assigned.release,
            slo_s=self._node.limits.deadline_s,
        )

    def _check_tenant(self, tenant: str) -> None:
        if tenant and self._node.spec.tenancy.choose_lane(tenant) not in self._shares:
            raise InvalidInput(
                f"tenant {tenant!r} does not exist; this node has {sorted(self._shares)}"
            )

    def _check_own_decision(self, submit: Submit, hosted: HostedModel) -> None:
        """Raise InvalidInput if the client's decision conflicts with the model or the request."""
        if submit.decision is None:
            return

        max_similarity = self.find_max_similarity(submit, with_budget=False)
        plan = check_decision(hosted, submit.decision, max_similarity, self._node.counters)
        if submit.exact and plan.losses:
            raise InvalidInput(
                f"the request demands an exact response, but its decision uses {plan.losses};"
                " leave out one of them"
            )

    def find_max_similarity(self, submit: Submit, *, with_budget: bool) -> float:
        """The strictest of the privacy limits of device, tenant and request.

        With `with_budget`, it is 0 while the traffic budget is used up, so that nothing is sent.
        """
        if with_budget and self._ledger.has_prices and is_used_up(self._ledger.balance.traffic):
            return 0.0

        lane = self._node.spec.tenancy.choose_lane(submit.tenant)
        of_tenant = self._similarities.get(lane, 0.0)  # new settings may have removed the tenant
        of_owner = self._node.limits.find_max_similarity(submit.tenant)
        return min(of_owner, submit.max_similarity, of_tenant)

    def find_refusal(self) -> Failed | None:
        """Why the device takes no request now, however few it has; else None."""
        if self._node.is_stopping:
            return Failed("peer_lost", "the device is stopping")
        if self._ledger.has_prices and is_used_up(self._ledger.balance.energy):
            return Failed("overload", "the device has used up goals.energy_joules for now")
        return None

    def find_limit(self, request: DeviceRequest) -> tuple[str, str] | None:
        """Find a limit on unfinished requests that a new one would exceed.

        Returns:
            The name of the limit's counter and a message for the client; None if the request fits.
        """
        pipeline = self._node.pipeline
        if len(pipeline.requests) >= self._max_in_flight:
            return "refused_queue_full", f"{self._max_in_flight} requests are in flight"

        if pipeline.requests:
            no_room = pipeline.explain_no_room(request.tenant, request.input_bytes)
            if no_room is not None:
                return "refused_memory", no_room

        if len(self._shares) > 1:
            share = self._shares[self._node.spec.tenancy.choose_lane(request.tenant)]
            if pipeline.usage.get_usage(request.tenant).num_requests >= share:
                text = f"tenant {request.tenant!r} has its share of requests in flight already"
                return "refused_tenant_full", text
        return None


def _check_wanted_outputs(
    submit: Submit, manifest: Manifest, payload: Payload, *, is_file: bool
) -> None:
    """Raise InvalidInput unless the model can give objects or a map, or omit outputs, as asked."""
    if submit.wants_map and not manifest.is_segmenter:
        raise InvalidInput("wants_map needs a segmenter; request the tensors instead")
    if submit.wants_objects:
        is_one_image = is_file or payload.specs == manifest.inputs
        if not manifest.is_detector or not is_one_image:
            raise InvalidInput(
                "wants_objects needs a detector, and one image as a file or as pixels; request the"
                " tensors instead"
            )

    if submit.omitted:
        optional = list_optional_outputs(manifest)
        if submit.wants_objects or submit.wants_map or not set(submit.omitted) <= set(optional):
            raise InvalidInput(
                f"a request for tensors may omit only the outputs {optional}, got {submit.omitted}"
            )


def _has_pixels(payload: Payload, manifest: Manifest) -> bool:
    """Whether the input is one image of the model's size, which the video codecs can take."""
    is_plain = payload.codec == IDENTITY and payload.specs == manifest.inputs
    return is_plain and takes_video(manifest.inputs)


def _check_codec(payload: Payload, *, is_file: bool) -> None:
    is_packed_tensor = payload.codec == PACKED and not is_file
    if payload.codec != IDENTITY and not is_packed_tensor:
        raise InvalidInput(
            f"a device node expects raw inputs (codec {IDENTITY}) or tensors in {PACKED}, got"
            f" codec {payload.codec}"
        )
