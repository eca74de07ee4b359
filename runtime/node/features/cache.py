"""The result cache of a node.

It has a request's input fingerprinted, looks up its response, and stores the computed one.

An entry's key has two parts. The question is all that determines a response besides the input, such
as model, variant and exit. The fingerprint is a digest of the input, and perhaps a sketch: a few
bits that are alike for similar inputs.

Raw inputs may be answered with results of similar inputs, within the configured distance. The
tensors of a cut are answered only with results of equal tensors, because that distance is
calibrated on images.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.events import Inspect, Instruction
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.plugins import EpisodeBegan, Extension, Notice, RequestHook
from drlctl.runtime.core.request import Attempt, Request, Response
from drlctl.runtime.inference.boxes import are_objects
from drlctl.runtime.inference.cache import CacheConfig, ResultCache, Sketcher, make_question
from drlctl.runtime.inference.cache.key import Question
from drlctl.runtime.inference.class_maps import has_class_map
from drlctl.runtime.inference.predictions import is_prediction
from drlctl.runtime.messages import Decision, StatusReport, extract_client
from drlctl.runtime.transport.codecs.payload import pack, try_unpack


class RequestCache(Extension, RequestHook[Request]):
    """Cached responses by question and input.

    The tensors of an entry are those of the response, and the index of their exit.
    """

    handles = (EpisodeBegan,)

    def __init__(self, config: CacheConfig, node: NodeMachine) -> None:
        self.config = config
        self._cache = ResultCache(config)
        self._tier = node.spec.tier
        self._node = node
        self._max_distance = config.max_distance

    def prepare(self, request: Request, inspection: Inspect) -> Inspect:
        """Ask for the fingerprint of the input, unless the request is `fresh`."""
        if request.fresh:
            return inspection
        manifest = request.hosted.manifest
        by_similarity = (
            self._max_distance is not None
            and self._max_distance <= self._node.limits.max_distances.get(self._tier, math.inf)
        )

        # Sketches ignore scale and offset, so a user's own network gets them only for images.
        has_sketch = (
            by_similarity
            and request.has_typical_input
            and (manifest.images is not None or not manifest.own_inputs)
        )
        return replace(
            inspection, digest=True, sketcher=Sketcher(manifest.inputs) if has_sketch else None
        )

    def answer(self, request: Request, decision: Decision | None, at_s: float) -> Response | None:
        """The cached response. The decision is part of the key."""
        if decision is None or request.inspected is None or request.inspected.fingerprint is None:
            return None
        hit = self._cache.lookup(
            _make_question(request, decision), request.inspected.fingerprint, at_s
        )
        if hit is None:
            return None

        *response, exit = hit.tensors
        return Response(
            pack(response),
            int(exit),
            "cache-exact" if hit.kind == "exact" else "cache-similar",
            self._tier,
        )

    def on_end(self, request: Request, computed: Attempt | None, at_s: float) -> None:
        """Store a response that was computed here or upstream.

        One from a cache is not stored again, so that errors do not spread. Neither is a response of
        a wrong exit, of a wrong size, or with values that are not finite.
        """
        fingerprint = request.inspected.fingerprint if request.inspected is not None else None
        if fingerprint is None or computed is None:
            return
        response = computed.end
        if not isinstance(response, Response) or response.reused != "no":
            return

        question = _make_question(request, computed.plan.decision)
        result = try_unpack(response.outputs)
        if (
            result
            and _fits(request.hosted.manifest, question, result)
            and _may_answer(question, response.exit)
        ):
            self._cache.store(
                question,
                fingerprint,
                [*result, np.array(response.exit)],
                at_s,
                owner=extract_client(request.request_id),
            )

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Remove the responses of a client that starts an episode, or all of them."""
        if isinstance(event, EpisodeBegan):
            self._cache.clear(None if event.is_reset else event.client)
        return ()

    def describe(self, status: StatusReport, at_s: float) -> StatusReport:
        """Add the totals since the start to the counters, as `cache_*`."""
        return replace(
            status,
            counters=status.counters
            | {f"cache_{name}": value for name, value in self._cache.counters.items()},
        )


def _make_question(request: Request, decision: Decision) -> Question:
    return make_question(
        request.hosted.manifest,
        decision,
        tenant=request.tenant,
        stage=request.stage,
        wants_objects=request.wants_objects,
        wants_map=request.wants_map,
        omitted=request.omitted,
    )


def _fits(manifest: Manifest, question: Question, tensors: list[np.ndarray]) -> bool:
    if question.wants_objects:
        return are_objects(tensors)
    if question.wants_map:
        return manifest.is_segmenter and has_class_map(
            manifest, question.variant, question.exit, tensors
        )
    if manifest.own_outputs:
        return is_prediction(
            manifest,
            next(iter(manifest.variants)),
            len(manifest.exit_ends) - 1,
            tensors,
            question.omitted,
        )

    num_classes = len(manifest.classes)
    fits = not num_classes or [tensor.size for tensor in tensors] == [num_classes]
    return fits and all(np.isfinite(tensor).all() for tensor in tensors)


def _may_answer(question: Question, exit: int) -> bool:
    if question.early_exit:
        return 0 <= exit <= question.exit
    return exit == question.exit
