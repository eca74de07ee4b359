"""A memory budget for model segments with least-recently-used eviction."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.segments import Segment, segment_file


class ModelMemory:
    """The segments in memory, least recently used first. `max_bytes`: the budget; None for no limit.

    A segment counts with the size of its graph file. The weights file of a variant counts once for all its segments.
    Further memory that ONNX Runtime uses is not counted.
    """

    def __init__(self, manifests: Iterable[Manifest], max_bytes: int | None) -> None:
        self._manifests = {manifest.model: manifest for manifest in manifests}
        self.max_bytes = max_bytes
        self._segments: dict[Segment, None] = {}
        self._sharing: Counter[tuple[str, str]] = Counter()
        self.num_bytes = 0
        """Size of all admitted segments."""

    def __contains__(self, segment: Segment) -> bool:
        return segment in self._segments

    def __iter__(self) -> Iterator[Segment]:
        return iter(self._segments)

    def add_model(self, manifest: Manifest) -> None:
        """Allow the segments of a further model."""
        self._manifests[manifest.model] = manifest

    def use(self, segments: Iterable[Segment]) -> None:
        """Mark these segments as most recently used."""
        for segment in segments:
            self._segments[segment] = self._segments.pop(segment)

    def needed_bytes(self, segments: Iterable[Segment]) -> int:
        """Size of these segments alone."""
        alone = ModelMemory(self._manifests.values(), None)
        for segment in segments:
            alone._add(segment)
        return alone.num_bytes

    def admit(self, segments: Collection[Segment], in_use: Collection[Segment]) -> list[Segment] | None:
        """Add these segments. Returns the segments evicted for them, never one in use; None, without a change, if there is no space."""
        trial = self._copy()
        for segment in segments:
            trial._add(segment)
        evicted = []
        for segment in self._segments:
            if trial.fits:
                break
            if segment not in in_use and segment not in segments:
                trial.remove(segment)
                evicted.append(segment)
        if not trial.fits:
            return None
        self._segments = trial._segments
        self._sharing = trial._sharing
        self.num_bytes = trial.num_bytes
        return evicted

    def add_if_free(self, segment: Segment) -> bool:
        """Add a segment if it fits beside all others. Returns whether it is present now."""
        self._add(segment)
        if not self.fits:
            self.remove(segment)
        return segment in self

    @property
    def fits(self) -> bool:
        """Whether the segments are within the budget."""
        return self.max_bytes is None or self.num_bytes <= self.max_bytes

    def remove(self, segment: Segment) -> None:
        """Remove a segment, if present."""
        if segment not in self._segments:
            return
        del self._segments[segment]
        self.num_bytes -= self._graph_bytes(segment)
        if self._takes_weights(segment):
            self._sharing[segment.variant_key] -= 1
            if not self._sharing[segment.variant_key]:
                self.num_bytes -= self._weights_bytes(segment)

    def _add(self, segment: Segment) -> None:
        if segment in self._segments:
            self.use((segment,))
            return
        self._segments[segment] = None
        self.num_bytes += self._graph_bytes(segment)
        if self._takes_weights(segment):
            self._sharing[segment.variant_key] += 1
            if self._sharing[segment.variant_key] == 1:
                self.num_bytes += self._weights_bytes(segment)

    def _copy(self) -> ModelMemory:
        twin = ModelMemory(self._manifests.values(), self.max_bytes)
        twin._segments = dict(self._segments)
        twin._sharing = Counter(self._sharing)
        twin.num_bytes = self.num_bytes
        return twin

    def _graph_bytes(self, segment: Segment) -> int:
        graph = segment_file(self._manifests[segment.model], segment)
        return graph.num_bytes if graph is not None else 0

    def _takes_weights(self, segment: Segment) -> bool:
        graph = segment_file(self._manifests[segment.model], segment)
        return graph is not None and bool(graph.weights)

    def _weights_bytes(self, segment: Segment) -> int:
        weights = self._manifests[segment.model].variants[segment.variant].weights
        return weights.num_bytes if weights is not None else 0
