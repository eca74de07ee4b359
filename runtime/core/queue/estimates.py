"""Estimates of the work in a job, and of message sizes.

Compressed sizes come from earlier messages.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.compact_inputs import CompactForecasts
from drlctl.runtime.core.node_spec import DEVICE, Plan
from drlctl.runtime.core.request import Request
from drlctl.runtime.inference.class_maps import describe_class_map
from drlctl.runtime.inference.predictions import omit_outputs
from drlctl.runtime.messages import Decision, Result, Span, Speed
from drlctl.runtime.messages.common import OmittedOutputs, WantsObjects
from drlctl.runtime.transport.codecs import PACKED, find_codec, is_for_images, is_for_video
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.payload import IDENTITY, pack
from drlctl.runtime.transport.codecs.video import CAMERA
from drlctl.runtime.transport.frames import HEADER_BYTES, BytesOf, count_sealed_bytes

# The tuning constants are judgements, and do not come from measurements.
SMOOTHING = 0.2
"""The weight of the latest message in the expected size of compressed tensors.

After ten messages, only a tenth of the codec's first guess is left. One unusual input moves the
size by a fifth of its difference.
"""
MAX_RESPONSE_SIZES = 1024
"""The most response sizes that a node remembers.

Clients choose the outputs, and could otherwise fill the memory. At the limit all sizes are
forgotten, so it should be far above the number in ordinary use.
"""

_ResponseKind = tuple[str, WantsObjects, OmittedOutputs, bool]
"""`HostedModel.key`, what the request wants, and whether it gets a class map."""


def estimate_work(request: Request, plan: Plan, tier: int, speed: Speed) -> tuple[float, float]:
    """The seconds for a tier's stages of a request, and for decoding its image file there.

    The caller still has to apply the node's emulated and measured slowdowns. The measured one
    refers to the full model. So the reference times are weighted here by how much slower the
    machine is for this variant, and for decoding, which an accelerator does not help with.
    """
    variant = plan.decision.variant
    is_whole = plan.has_stages.count(True) == 1 and not plan.decision.early_exit
    parts_factor = speed.find_parts_factor(variant, is_whole=is_whole)
    variant_slowdown = speed.get_slowdown(variant) * parts_factor
    full_slowdown = speed.slowdown
    stages_s = plan.reference_s[tier] * request.scale * variant_slowdown / full_slowdown

    images = request.hosted.manifest.images
    if images is None or not request.is_file or any(plan.has_stages[:tier]):
        return stages_s, 0.0
    if tier > DEVICE and plan.decision.codec == COMPACT:
        return stages_s, 0.0
    decoding_s = images.estimate_reference_s(request.input_bytes)
    return stages_s, decoding_s * speed.decoding / full_slowdown


def expect_result_bytes(
    manifest: Manifest,
    wants_objects: WantsObjects,
    bytes_of: BytesOf = count_sealed_bytes,
    omitted: OmittedOutputs = (),
    *,
    wants_map: bool = False,
) -> int:
    """Size of a Result message with the last exit's outputs, ten objects, or a class map."""
    if wants_map and manifest.is_segmenter:
        class_map = describe_class_map(manifest)
        outputs = [np.zeros(class_map.shape, class_map.dtype)]
    elif wants_objects:
        outputs = [np.zeros((10, 6), np.float32)]
    else:
        first_variant = next(iter(manifest.variants.values()))
        outputs = [np.zeros(spec.shape, spec.dtype) for spec in first_variant.outputs[-1]]

    typical_result = Result(request_id=1 << 30, exit=0, spans=(Span(queue_s=0.1),) * 2)
    return bytes_of(typical_result, pack(omit_outputs(outputs, omitted)))


class PayloadSizes:
    """The expected sizes of Work and Result messages."""

    def __init__(self, bytes_of: BytesOf = count_sealed_bytes) -> None:
        self.compact = CompactForecasts()
        self.gets_class_maps: Callable[[], bool] = lambda: True
        """Tells whether the servers send them. Older ones send the logits."""
        self._bytes_of = bytes_of
        self._known: dict[tuple[str, str, int, str], float] = {}
        """(model version, variant, partition point, codec) -> tensor bytes for a typical input."""
        self._responses: dict[_ResponseKind, tuple[int, float]] = {}
        """The size of the latest Result, and the scale of its request."""

    def estimate_bytes(self, request: Request, decision: Decision, cut: int) -> int:
        """The expected size of the Work message at a partition point.

        It is an average of earlier messages, which starts from the codec's own estimate.
        """
        if request.video is not None and is_for_video(decision.codec):
            # A usual size; that of the next message depends on the server (runtime/core/video).
            stream = request.video.stream
            usual_bytes = stream.camera_bytes if decision.codec == CAMERA else stream.frame_bytes
            return round(usual_bytes) + HEADER_BYTES
        if cut == 0 and _is_sent_unchanged(request, decision.codec):
            return request.input_bytes + HEADER_BYTES
        if cut == 0 and decision.codec == COMPACT:
            return self.compact.forecast(request).num_bytes + HEADER_BYTES

        key = (request.hosted.key, decision.variant, cut, decision.codec)
        if key not in self._known:
            codec = find_codec(decision.codec)
            specs = request.hosted.manifest.variants[decision.variant].cuts[cut]
            self._known[key] = sum(map(codec.bytes_estimate, specs))
        return round(self._known[key] * request.scale) + HEADER_BYTES

    def record(
        self, request: Request, decision: Decision, uplink_bytes: int, wan_bytes: int
    ) -> None:
        """Record the sizes of an attempt's compressed messages; 0 if none was sent."""
        for cut, sent_bytes in zip(decision.cuts, (uplink_bytes, wan_bytes), strict=True):
            key = (request.hosted.key, decision.variant, cut, decision.codec)
            if sent_bytes > 0 and key in self._known:
                typical_bytes = max(0, sent_bytes - HEADER_BYTES) / request.scale
                self._known[key] += SMOOTHING * (typical_bytes - self._known[key])

    def forget(self) -> None:
        """Forget the recorded sizes of Work messages."""
        self._known.clear()

    def estimate_response_bytes(self, request: Request) -> int:
        """Expected size of a server's Result. It is assumed to grow with the input."""
        key = self._classify_response(request)
        if key not in self._responses:
            if len(self._responses) >= MAX_RESPONSE_SIZES:
                self._responses.clear()
            typical_bytes = expect_result_bytes(
                request.hosted.manifest,
                request.wants_objects,
                self._bytes_of,
                request.omitted,
                wants_map=key[-1],
            )
            self._responses[key] = (typical_bytes, 1.0)

        num_bytes, scale = self._responses[key]
        return round(num_bytes * request.scale / scale)

    def record_response(self, request: Request, num_bytes: int) -> None:
        """Record the size of a Result, unless its input had the typical size."""
        if request.scale != 1:
            key = self._classify_response(request)
            self._responses[key] = (num_bytes, request.scale)

    def _classify_response(self, request: Request) -> _ResponseKind:
        gets_map = request.wants_map and self.gets_class_maps()
        return request.hosted.key, request.wants_objects, request.omitted, gets_map


def _is_sent_unchanged(request: Request, codec: str) -> bool:
    """Whether a request's input is sent as it has arrived, without being encoded again."""
    if is_for_video(codec):  # an edge passes packets on, and an input outside a stream has none
        return True
    if codec == COMPACT:
        return request.payload.codec == COMPACT
    # An image file is encoded again only by a codec for images.
    if request.is_file and (codec == IDENTITY or not is_for_images(codec)):
        return True
    return request.payload.codec == PACKED and codec in (IDENTITY, PACKED)
