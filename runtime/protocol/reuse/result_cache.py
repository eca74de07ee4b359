"""The result cache of a node: `inspect` has a request's input fingerprinted, `recall` looks its answer up, and `keep` stores one.

An entry's key has two parts. The question is all that determines an answer besides the input, such as model, variant and exit.
The fingerprint is a digest of the input, and perhaps a sketch: a few bits that are alike for similar inputs.

Raw inputs may be answered with results of similar inputs, within the configured distance. The tensors of a cut are answered only with
results of equal tensors, because that distance is calibrated on pictures.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.inference.answers import is_answer
from drlctl.runtime.inference.boxes import are_objects
from drlctl.runtime.inference.cache import CacheConfig, ResultCache, Sketcher, make_question
from drlctl.runtime.inference.cache.key import Question
from drlctl.runtime.messages import Decision, Tier, extract_client
from drlctl.runtime.protocol.events import Inspect
from drlctl.runtime.protocol.identity import HostedModel, HostedModels
from drlctl.runtime.protocol.task import Finished, Task
from drlctl.runtime.transport.codecs.payload import Payload, pack, unpack


class RequestCache:
    """Cached answers by question and input. Without a configuration the cache is off.

    The tensors of an entry are those of the answer, such as logits, and the index of their exit.
    """

    def __init__(self, config: CacheConfig | None, models: HostedModels) -> None:
        self._cache = ResultCache(config) if config is not None else None
        self._by_similarity = config is not None and config.max_distance is not None
        self._sketchers: dict[str, Sketcher] = {}
        """`HostedModel.key` -> the sketcher of that model's inputs."""
        for hosted in models.held.values():
            self.add(hosted)

    def add(self, hosted: HostedModel) -> None:
        """Cache the answers of this version of a model too."""
        manifest = hosted.manifest
        # Sketches ignore scale and offset, so a user's own network gets them only for pictures.
        if self._by_similarity and (manifest.pictures is not None or not manifest.own_inputs):
            self._sketchers[hosted.key] = Sketcher(manifest.inputs)

    def drop(self, hosted: HostedModel) -> None:
        """The node no longer has this version. No request asks for its answers, so they expire."""
        self._sketchers.pop(hosted.key, None)

    @property
    def in_use(self) -> bool:
        """Whether the node has a cache."""
        return self._cache is not None

    def inspect(self, task: Task, stage: int, slowdown: float, *, thumbnail_side: int = 0) -> Inspect:
        """The instruction to inspect a request's input, the tensors of cut `stage`. Fresh requests get no fingerprint."""
        task.state = "inspecting"
        manifest = task.hosted.manifest
        is_file = manifest.is_input(stage) and manifest.is_file(task.payload.specs)
        is_typical = is_file or (stage == 0 and task.payload.specs == manifest.inputs)  # others have other sizes or ranges of values
        return Inspect(
            request_id=task.request_id,
            payload=task.payload,
            file_for=manifest if is_file else None,
            digest=self.in_use and not task.fresh,
            sketcher=self._sketchers.get(task.hosted.key) if is_typical else None,
            thumbnail_side=thumbnail_side if is_typical else 0,
            slowdown=slowdown,
        )

    def recall(self, task: Task, decision: Decision, stage: int, tier: Tier, at_s: float) -> Finished | None:
        """The cached answer, also recorded in the task; None if there is none. Sets `task.question`, the key for storing the answer."""
        if self._cache is None or task.fingerprint is None:
            return None
        task.question = make_question(task.hosted.manifest, decision, tenant=task.tenant, stage=stage, wants_objects=task.wants_objects)
        hit = self._cache.lookup(task.question, task.fingerprint, at_s)
        if hit is None:
            return None
        *answer, exit = hit.tensors
        task.reused = "cache-exact" if hit.kind == "exact" else "cache-similar"
        task.reused_at = tier
        return Finished(task, pack(answer), int(exit))

    def keep(self, task: Task, logits: Payload, exit: int, at_s: float) -> None:
        """Store an answer that was computed here or above. Answers from a cache are not stored again, so that errors do not spread.

        Answers of a wrong exit, of a wrong size, or with values that are not finite are not stored either.
        """
        question = task.question
        if self._cache is None or question is None or task.fingerprint is None or task.reused != "no":
            return
        answer = _unpack_answer(task.hosted.manifest, question, logits)
        if answer and _may_answer(question, exit):
            self._cache.store(question, task.fingerprint, [*answer, np.array(exit)], at_s, owner=extract_client(task.request_id))

    def forget(self, client: int | None = None) -> None:
        """Remove the answers to this client's requests; without a client, all answers."""
        if self._cache is not None:
            self._cache.clear(client)

    def get_counters(self) -> dict[str, int]:
        """Totals since the start, as `cache_*`."""
        counters = self._cache.counters if self._cache is not None else {}
        return {f"cache_{name}": value for name, value in counters.items()}


def _unpack_answer(manifest: Manifest, question: Question, logits: Payload) -> list[np.ndarray]:
    """The tensors of an answer; none if they are not finite, or are no logits of the model's classes."""
    try:
        tensors = unpack(logits).tensors
    except MalformedMessage:
        return []
    if _fits(manifest, question, tensors):
        return tensors
    return []


def _fits(manifest: Manifest, question: Question, tensors: list[np.ndarray]) -> bool:
    if question.wants_objects:
        return are_objects(tensors)
    if manifest.own_outputs:
        return is_answer(manifest, next(iter(manifest.variants)), len(manifest.exit_ends) - 1, tensors)
    num_classes = len(manifest.classes)
    fits = not num_classes or [tensor.size for tensor in tensors] == [num_classes]
    return fits and all(np.isfinite(tensor).all() for tensor in tensors)


def _may_answer(question: Question, exit: int) -> bool:
    if question.early_exit:
        return 0 <= exit <= question.exit
    return exit == question.exit
