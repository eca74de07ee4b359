"""Estimates of the work in a job, and of message sizes.

Compressed sizes come from earlier messages.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.core.request import Request
from drlctl.runtime.inference.predictions import omit_outputs
from drlctl.runtime.messages import Decision, Result, Span, Speed
from drlctl.runtime.messages.common import OmittedOutputs, WantsObjects
from drlctl.runtime.transport.codecs import PACKED, find_codec, is_for_images
from drlctl.runtime.transport.codecs.payload import IDENTITY, pack
from drlctl.runtime.transport.frames import HEADER_BYTES, BytesOf, count_sealed_bytes

SMOOTHING = 0.2
"""Weight of the latest message in the expected size of a compressed cut."""
MAX_RESPONSE_SIZES = 1024
"""The most response sizes that a node remembers, because clients choose the outputs."""


def estimate_work(request: Request, plan: Plan, tier: int, speed: Speed) -> tuple[float, float]:
    """Seconds at slowdown 1 for a tier's stages of a request, and for decoding its image file
    there.

    A slowdown refers to the full model. So the reference times are weighted by how much slower the
    machine is for this variant, and for decoding, which an accelerator does not help with.
    """
    variant = plan.decision.variant
    is_whole = sum(plan.has_stages) == 1 and not plan.decision.early_exit
    slowdown = speed.get_slowdown(variant) * speed.find_parts_factor(variant, is_whole=is_whole)
    full_slowdown = speed.slowdown
    stages_s = plan.reference_s[tier] * request.scale * slowdown / full_slowdown

    images = request.hosted.manifest.images
    if images is None or not request.is_file or any(plan.has_stages[:tier]):
        return stages_s, 0.0
    decoding_s = images.estimate_reference_s(request.input_bytes)
    return stages_s, decoding_s * speed.decoding / full_slowdown


def expect_result_bytes(
    manifest: Manifest,
    wants_objects: WantsObjects,
    bytes_of: BytesOf = count_sealed_bytes,
    omitted: OmittedOutputs = (),
) -> int:
    """Size of a Result message with the outputs of the last exit, or with ten objects."""
    response = [
        np.zeros(spec.shape, spec.dtype)
        for spec in next(iter(manifest.variants.values())).outputs[-1]
    ]
    if wants_objects:
        response = [np.zeros((10, 6), np.float32)]
    return bytes_of(
        Result(request_id=1 << 30, exit=0, spans=(Span(queue_s=0.1),) * 2),
        pack(omit_outputs(response, omitted)),
    )


class PayloadSizes:
    """Expected sizes of Work messages, by version of the model, variant, cut and codec; and of
    Result messages.
    """

    def __init__(self, bytes_of: BytesOf = count_sealed_bytes) -> None:
        self._bytes_of = bytes_of
        self._known: dict[tuple[str, str, int, str], float] = {}
        """Sizes of the tensors for a typical input."""
        self._answers: dict[tuple[str, WantsObjects, OmittedOutputs], tuple[int, float]] = {}
        """The size of the latest Result, and the scale of its request."""

    def estimate_bytes(self, request: Request, decision: Decision, cut: int) -> int:
        """Expected size of the message at this cut: an average of earlier ones, at first the
        codec's estimate.
        """
        manifest = request.hosted.manifest
        # An image file is sent as it is, unless the codec is one for images.
        if (
            request.is_file
            and cut == 0
            and (decision.codec == IDENTITY or not is_for_images(decision.codec))
        ):
            return request.input_bytes + HEADER_BYTES
        if cut == 0 and request.payload.codec == PACKED and decision.codec in (IDENTITY, PACKED):
            return request.input_bytes + HEADER_BYTES

        key = (request.hosted.key, decision.variant, cut, decision.codec)
        if key not in self._known:
            self._known[key] = sum(
                map(
                    find_codec(decision.codec).bytes_estimate,
                    manifest.variants[decision.variant].cuts[cut],
                )
            )
        return round(self._known[key] * request.scale) + HEADER_BYTES

    def record(
        self, request: Request, decision: Decision, uplink_bytes: int, wan_bytes: int
    ) -> None:
        """Record the sizes of an attempt's compressed messages; 0 if none was sent."""
        for cut, sent_bytes in zip(decision.cuts, (uplink_bytes, wan_bytes), strict=True):
            key = (request.hosted.key, decision.variant, cut, decision.codec)
            if sent_bytes > 0 and key in self._known:
                self._known[key] += SMOOTHING * (
                    max(0, sent_bytes - HEADER_BYTES) / request.scale - self._known[key]
                )

    def forget(self) -> None:
        """Forget the recorded sizes."""
        self._known.clear()

    def estimate_response_bytes(self, request: Request) -> int:
        """Expected size of a server's Result. It is assumed to grow with the input."""
        key = request.hosted.key, request.wants_objects, request.omitted
        if key not in self._answers:
            if len(self._answers) >= MAX_RESPONSE_SIZES:
                self._answers.clear()
            manifest = request.hosted.manifest
            self._answers[key] = (
                expect_result_bytes(
                    manifest, request.wants_objects, self._bytes_of, request.omitted
                ),
                1.0,
            )

        num_bytes, scale = self._answers[key]
        return round(num_bytes * request.scale / scale)

    def record_response(self, request: Request, num_bytes: int) -> None:
        """Record the size of a Result for an input of another than the typical size."""
        if request.scale != 1:
            self._answers[request.hosted.key, request.wants_objects, request.omitted] = (
                num_bytes,
                request.scale,
            )
