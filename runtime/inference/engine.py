"""Computation of model segments with ONNX Runtime, and of whole models on a backend.

A segment is the stages [start, stop) of one variant, perhaps with the head of an exit. `Engine.run`
passes its tensors down like this:

    Engine.run  ->  _Runner, or a _Chain of them  ->  ProviderSession (sessions.py), or
                                                      BackendSession (backend.py)

Sessions are created when they are first needed, from files that match the manifest's hashes, and
then kept. All threads share them. A session takes time to load, and has a copy of all weights but
those of convolutions. So most segments run as a chain of their stages' sessions
(`VariantInfo.list_sessions`).

A session has a fixed number of threads, and one with several is slower while the other cores are
busy. So an engine computes with one thread, and may have a second engine with several, which
concurrent runs share. Measured with MobileNetV2 on two cores: two threads need 0.6 of the time for
one request, and achieve 0.75 of the throughput.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
import onnxruntime as ort
from onnxruntime.capi.onnxruntime_pybind11_state import InvalidArgument
from safetensors import SafetensorError
from safetensors.numpy import load as load_tensors

from drlctl.runtime.artifacts.examples import draw_tensor, load_examples
from drlctl.runtime.artifacts.manifest import (
    Manifest,
    SegmentFile,
    StoredFile,
    VariantInfo,
    load_manifest,
    name_segment,
    read_stored,
)
from drlctl.runtime.artifacts.tensor_types import to_message
from drlctl.runtime.errors import (
    InvalidTensor,
    MissingFile,
    OutOfMemory,
    UnknownModel,
    describe_unknown_name,
)
from drlctl.runtime.host.limits import return_free_memory
from drlctl.runtime.inference.accelerators import NO_MEMORY, has_provider, list_accelerators
from drlctl.runtime.inference.backend import BackendSession
from drlctl.runtime.inference.batching import list_batch_sizes, stack, unstack
from drlctl.runtime.inference.deviation import TOLERANCE, measure_deviation
from drlctl.runtime.inference.merged_shapes import merge_shapes
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.inference.precision import has_full_precision
from drlctl.runtime.inference.providers import BACKEND, CPU, BackendConfig, append_fallbacks
from drlctl.runtime.inference.sessions import (
    Graph,
    ProviderSession,
    raise_if_cancelled,
    rank_providers,
)
from drlctl.runtime.inference.shared_weights import (
    OptimisedGraph,
    count_shareable,
    name_kept,
    read_kept,
)
from drlctl.runtime.messages import Tier
from drlctl.runtime.transport.codecs.raw import format_specs, make_tensor_spec

if TYPE_CHECKING:
    from drlctl.runtime.artifacts.store import StoredModel

LARGE_FACTOR = 4
"""A session frees its spare memory after a request with this many times the typical values."""
THREADED_FROM_S = 3e-3
"""The reference time below which a variant always has one thread.

Waking other threads would take much of the gain.
"""
USUAL_THREADS = 4
"""A session gets more threads only if it has THREADED_FROM_S of work for each.

Every session has a pool
of its own, so a model with many segments would otherwise start thousands on a large host.
"""


class _Weights(NamedTuple):
    """The weights of a variant, while its sessions are created."""

    by_name: dict[str, ort.OrtValue]
    optimised: dict[bytes, OptimisedGraph] | None
    """A cache of optimised graphs by their original bytes.

    None if sessions share no weights, as for a small variant.
    """


class Engine:
    """The segments of one model, from a folder or a store. Thread-safe.

    `providers` are ONNX Runtime's execution providers in the order in which they are tried
    (runtime/inference/providers.py). With an empty order, those of this host are measured on each
    variant, and the fastest is the first.
    `max_threads`: with more than 1, loading a segment also loads it in the second engine that
    `get_threaded` returns.
    `backend`: may name a server for this model, which then computes the full variant's uncut
    requests.
    Raises UnknownModel for a folder without a model, InvalidConfig for unknown providers.
    """

    def __init__(
        self,
        source: Path | StoredModel,
        providers: Sequence[str] = (CPU,),
        max_threads: int = 1,
        backend: BackendConfig | None = None,
    ) -> None:
        self.manifest = load_manifest(source) if isinstance(source, Path) else source.manifest
        self._read = partial(read_stored, source) if isinstance(source, Path) else source.read
        self._store = None if isinstance(source, Path) else source.store
        self.variants: Sequence[str] = tuple(self.manifest.variants)
        """The variants that are loaded and measured in advance.

        Others are loaded when a request needs them.
        """
        self.compact: Sequence[str] = ()
        """The variants with only one copy of their weights.

        Only their single stages have sessions, and these have all threads.
        """
        self.absent: Sequence[str] = ()
        """The variants that do not fit the memory. Running one raises OutOfMemory."""
        self.num_threads = 1
        self._backend_config = (
            backend if backend is not None and backend.find_url(self.manifest.model) else None
        )
        self.backend: BackendSession | None = None
        self._providers = (
            dict.fromkeys(self.manifest.variants, append_fallbacks(providers))
            if providers or not list_accelerators()
            else {}
        )
        """Variant -> its providers in order.

        If none were given, a variant gets its entry when its first segment is loaded.
        """
        self._missing: dict[str, str] = {}
        """Provider that has not started -> why."""
        self._wrong: dict[str, str] = {}
        """Provider that the ranking of a variant has left out for its results -> the error."""
        self._weights: dict[StoredFile | None, _Weights] = {}
        self._runners: dict[tuple[str, int, int, int | None], _Runner | _Chain] = {}
        """The loaded segments by (variant, start, stop, exit)."""
        self._sessions: WeakValueDictionary[tuple[str, SegmentFile], _Runner] = (
            WeakValueDictionary()
        )
        """All sessions in memory, by variant and file. The runners keep them."""
        self._merged: dict[tuple[SegmentFile, ...], ProviderSession] = {}
        self._loading = threading.Lock()
        self._threaded = Engine(source) if max_threads > 1 else None
        if self._threaded is not None:
            self._threaded.num_threads = max_threads
            self._threaded._weights = self._weights

    @property
    def best_variant(self) -> str | None:
        """The full model, or else the first of the variants in memory; None if there is none."""
        if self.manifest.full_variant in self.absent:
            return next(iter(self.variants), None)
        return self.manifest.full_variant

    def get_threaded(self, variant: str) -> Engine | None:
        """The engine that computes a loaded variant with several threads.

        The result is None if it is too quick, is compact, or is not on the CPU.
        """
        return None if variant in self.compact else self._find_useful_threaded(variant)

    def _find_useful_threaded(self, variant: str) -> Engine | None:
        if self._threaded is None or self._providers.get(variant, ())[:1] != (CPU,):
            return None
        if self._backend_config is not None and variant == self.manifest.full_variant:
            return None
        if sum(self._get_info(variant).stage_reference_s) >= THREADED_FROM_S:
            return self._threaded
        return None

    def _list_runners(self) -> list[tuple[str, _Runner]]:
        """The loaded segments, each with its variant.

        Other threads may load and drop some meanwhile.
        """
        return [
            (ref.key[0], runner)
            for ref in self._sessions.valuerefs()
            if (runner := ref()) is not None
        ]

    def list_providers(self) -> dict[str, tuple[str, ...]]:
        """Variant -> the execution providers that compute its loaded segments."""
        used: dict[str, set[str]] = {}
        for variant, runner in self._list_runners():
            used.setdefault(variant, set()).add(runner.session.provider)
        return {variant: tuple(sorted(names)) for variant, names in used.items()}

    @property
    def uses_backend(self) -> bool:
        """Whether a backend computes the full model now."""
        return self.backend is not None and not self.backend.fallback

    def is_on_cpu(self, variant: str) -> bool:
        """Whether this host's CPU is the first choice for a variant."""
        is_remote = variant == self.manifest.full_variant and self.uses_backend
        return not is_remote and self._providers.get(variant, (CPU,))[0] == CPU

    @property
    def fallback(self) -> str:
        """Why a backend or an accelerator is not in use; empty if none has failed."""
        reasons = [runner.session.fallback for _, runner in self._list_runners()]
        if any(reasons):
            return max(reasons)

        order = self._providers.get(self.best_variant or "", (CPU,))
        reasons = [
            f"{order[0]} computes in place of {provider}: {error}"
            for provider, error in self._missing.copy().items()
        ]
        reasons += [
            f"{provider} is left out: {error}" for provider, error in self._wrong.copy().items()
        ]
        return "; ".join(reasons)

    @property
    def has_fallen_back(self) -> bool:
        """Whether a backend or an accelerator has failed for a loaded segment."""
        return any(runner.session.fallback for _, runner in self._list_runners())

    def list_missing(self) -> set[str]:
        """The installed providers that have not started. `check` does not try them again."""
        return set(filter(has_provider, self._missing.copy()))

    def list_retried(self) -> set[str]:
        """The providers that have failed, and that `check` tries again."""
        return {provider for _, runner in self._list_runners() for provider in runner.local.retried}

    def check(self) -> None:
        """Check the backend, and try failed accelerators again. It may take seconds."""
        for _, runner in self._list_runners():
            runner.session.check()

    def preload(self, tier: Tier | None = None, variant: str | None = None) -> None:
        """Load all segments that a tier may run (default: any tier), of `variants` or of one.

        Raises UnknownModel.
        """
        for name in self.variants if variant is None else [variant]:
            early_exit = bool(self._get_info(name).exit_thresholds)
            for segment in self.manifest.list_segments(tier, early_exit=early_exit):
                self.load(name, *segment)
            with self._loading:
                self._weights.clear()  # the sessions have copies
            return_free_memory()

    def load(self, variant: str, start: int, stop: int, exit: int | None) -> None:
        """Load one segment.

        Raises UnknownModel, for example MissingFile for a file that cannot be read.
        """
        self._get_runner(variant, start, stop, exit)
        if (threaded := self.get_threaded(variant)) is not None:
            threaded.load(variant, start, stop, exit)

    def run(
        self, variant: str, start: int, stop: int, exit: int | None, tensors: Sequence[np.ndarray]
    ) -> list[np.ndarray]:
        """Compute stages [start, stop) and the head of `exit`, if any.

        It takes the tensors of cut `start`, and returns those of cut `stop`, or [logits].

        At cut 0, a user's network also takes its own inputs. Texts are bytes, as in messages
        (runtime/artifacts/tensor_types.py).
        Raises InvalidTensor for tensors that the segment does not take; UnknownModel if the segment
        does not exist or its file does not match the manifest. Only a user's network takes NaN and
        infinity, which can stand for missing values.
        """
        return self._get_runner(variant, start, stop, exit).run(tensors)

    def run_to_cuts(
        self, variant: str, inputs: Sequence[np.ndarray], last: int | None = None
    ) -> list[list[np.ndarray]]:
        """The tensors of one request at each cut from 0 to `last` (default: all).

        Raises like `run`.
        """
        cuts = [list(inputs)]
        for stage in range(self.manifest.num_stages if last is None else last):
            cuts.append(self.run(variant, stage, stage + 1, None, cuts[-1]))
        return cuts

    def run_batch(
        self,
        variant: str,
        start: int,
        stop: int,
        exit: int | None,
        rows: Sequence[Sequence[np.ndarray]],
    ) -> list[list[np.ndarray]]:
        """Like `run`, but for several requests as a batch.

        It takes each request's tensors of cut `start`, and returns its tensors of cut `stop` as
        views. Segments with a fixed batch size compute the requests one after another. If one
        request is invalid, the error of `run` is raised for all.
        """
        return self._get_runner(variant, start, stop, exit).run_batch(rows)

    def add_batch_sizes(self, variant: str, max_batch: int) -> None:
        """Prepare an accelerator for batches up to this size through a whole variant.

        It computes the rows of other segments one after another. Raises OutOfMemory.
        """
        whole = (variant, *self.manifest.whole_segment)
        if not self.manifest.any_batch(*whole) or self.is_on_cpu(variant):
            return
        if isinstance(runner := self._get_runner(*whole), _Runner):
            for size in list_batch_sizes(max_batch):
                runner.local.add_batch_size(size)

    def drop_batch_sizes(self, max_batch: int) -> None:
        """Free an accelerator's memory for batches that are larger than this."""
        for _, runner in self._list_runners():
            runner.local.drop_batch_sizes(max_batch)

    def _get_runner(
        self, variant: str, start: int, stop: int, exit: int | None
    ) -> _Runner | _Chain:
        key = (variant, start, stop, exit)
        runner = self._runners.get(key)
        if runner is not None:
            return runner
        with self._loading:
            if key not in self._runners:  # another thread may have loaded it meanwhile
                self._runners[key] = self._load(variant, start, stop, exit)
            return self._runners[key]

    def _load(self, variant: str, start: int, stop: int, exit: int | None) -> _Runner | _Chain:
        info = self._get_info(variant)
        if variant in self.absent:
            raise OutOfMemory(f"{self.manifest.model}/{variant} does not fit this machine's memory")

        parts = info.list_sessions(start, stop, exit, is_compact=variant in self.compact)
        if len(parts) == 1:
            return self._get_session(variant, start, stop, exit)

        # The segment has all stages, for which one session may still be better.
        if len(parts) == self.manifest.num_stages:
            with suppress(MissingFile):  # the stages give the same prediction
                if (whole := self._load_whole(variant, exit)) is not None:
                    return whole
        return _Chain([self._get_session(variant, *part) for part in parts])

    def _load_whole(self, variant: str, exit: int | None) -> _Runner | None:
        """Load one session for all stages.

        The result is None if it would run on the CPU and copy too many weights.
        """
        info = self._get_info(variant)
        stop = self.manifest.num_stages
        if variant not in self._providers:
            self._rank_providers(variant, self._read_whole(variant))

        # An accelerator always gets the whole network. So does a backend, which can replace only
        # that session.
        if self._providers[variant][0] != CPU or (
            self._backend_config and variant == self.manifest.full_variant
        ):
            return self._get_session(variant, 0, stop, exit)
        if variant in self.compact:
            return None

        kept = self._find_kept(variant, info.segments.get(name_segment(0, stop, exit)))
        is_kept = kept is not None and kept.exists()
        if not is_kept and not info.is_worth_a_session(
            0, stop, count_shareable(self._read_weights(variant, info).by_name)
        ):
            return None

        whole = self._get_session(variant, 0, stop, exit)
        # The test above had only an estimate of the shared bytes.
        if info.is_worth_a_session(0, stop, whole.shared_bytes):
            return whole
        return None

    def _get_session(self, variant: str, start: int, stop: int, exit: int | None) -> _Runner:
        segment = self._get_info(variant).segments.get(name_segment(start, stop, exit))
        if segment is None:
            wanted = f"stages {start}..{stop}" + ("" if exit is None else f" and exit {exit}")
            raise UnknownModel(
                f"{self.manifest.model}/{variant} has no segment for {wanted}; exits end at"
                f" {self.manifest.exit_ends}"
            )

        runner = self._sessions.get((variant, segment))
        if runner is None:
            runner = self._sessions[variant, segment] = self._open(variant, start, segment)
        return runner

    def _open(self, variant: str, start: int, segment: SegmentFile) -> _Runner:
        graph = self._read_graph(variant, start, segment)
        if variant not in self._providers:
            try:
                self._rank_providers(variant, self._read_whole(variant))
            except MissingFile:  # the largest segment is not here, so this one is timed
                self._rank_providers(variant, graph)

        session = self._find_merged(variant, segment, graph) or ProviderSession(
            graph, self._providers[variant]
        )
        if session.missing:  # so that no later session tries a provider that does not start
            self._missing |= session.missing
            orders = self._providers.items()
            self._providers = {
                name: tuple(one for one in order if one not in session.missing)
                for name, order in orders
            }

        kind = _ResizingRunner if start == 0 and self._get_info(variant).preprocessing else _Runner
        runner = kind(session, self.manifest, variant, start, any_batch=segment.any_batch)
        if (
            self._backend_config
            and variant == self.manifest.full_variant
            and segment == self._find_whole(variant)
        ):
            runner.session = self.backend = BackendSession(
                session,
                self.manifest,
                self._backend_config,
                graph.example(),
                is_exact=has_full_precision(graph.data),
            )
        return runner

    def _find_merged(
        self, variant: str, segment: SegmentFile, graph: Graph
    ) -> ProviderSession | None:
        """One session for this segment of all compact variants with the same weights.

        The result is None if they need their own.
        """
        info = self._get_info(variant)
        if variant not in self.compact or not segment.weights or self._providers[variant] != (CPU,):
            return None
        name = next(name for name, file in info.segments.items() if file == segment)
        siblings = [
            each for each in map(self._get_info, self.compact) if each.weights == info.weights
        ]
        files = tuple(each.segments[name] for each in siblings)
        if len(files) == 1:
            return None

        session = self._merged.get(files)
        if session is None and (data := merge_shapes(list(map(self._read, files)))) is not None:
            session = self._merged[files] = ProviderSession(
                graph._replace(data=data, kept=None), (CPU,)
            )
        return session

    def _find_whole(self, variant: str) -> SegmentFile:
        return self._get_info(variant).segments[name_segment(*self.manifest.whole_segment)]

    def _read_whole(self, variant: str) -> Graph:
        """The whole network. Raises MissingFile."""
        return self._read_graph(variant, 0, self._find_whole(variant))

    def _rank_providers(self, variant: str, graph: Graph) -> None:
        """Choose a variant's providers by timing one of its graphs."""
        ranking = rank_providers(graph)
        self._providers[variant] = ranking.order
        self._missing |= ranking.missing
        self._wrong |= ranking.wrong

    def _find_kept(self, variant: str, segment: SegmentFile | None) -> Path | None:
        """The file for a segment's optimised graph.

        The result is None unless it is the whole of a stored network, and runs only on the CPU.
        """
        weights = self._get_info(variant).weights
        is_on_cpu = self._providers.get(variant) == (CPU,)
        if (
            self._store
            and weights
            and segment
            and is_on_cpu
            and segment == self._find_whole(variant)
        ):
            return self._store.directory / name_kept(segment.sha256, weights.sha256)
        return None

    def _read_graph(self, variant: str, start: int, segment: SegmentFile) -> Graph:
        """A segment with its weights. Raises UnknownModel."""
        info = self._get_info(variant)
        name = f"{self.manifest.model}/{variant}"
        weights: dict[str, ort.OrtValue] = {}
        optimised = None
        data = self._read(segment)
        kept = self._find_kept(variant, segment)
        loaded = self._weights.get(info.weights)
        is_optimised = loaded is not None and data in (loaded.optimised or ())
        if kept and not is_optimised and (found := read_kept(kept)):
            data, weights, _ = found
            optimised = {data: found}
        elif segment.weights:
            values, optimised = self._read_weights(variant, info)
            if not values.keys() >= set(segment.weights):
                raise UnknownModel(
                    f"{name} has no weights {set(segment.weights) - values.keys()}; rebuild the"
                    " model"
                )
            weights = {key: values[key] for key in segment.weights}

        example = partial(_make_trial_inputs, self.manifest, variant, start)
        num_threads = self._choose_threads(variant, segment)
        return Graph(
            f"{name}/{Path(segment.path).stem}",
            data,
            weights,
            example,
            num_threads,
            optimised,
            kept,
            any_batch=segment.any_batch,
        )

    def _choose_threads(self, variant: str, file: SegmentFile) -> int:
        threaded = self._find_useful_threaded(variant) if variant in self.compact else None
        max_threads = (threaded or self).num_threads
        if max_threads <= USUAL_THREADS:
            return max_threads

        files = self._get_info(variant).segments
        segments = [
            each for each in self.manifest.list_segments() if files.get(name_segment(*each)) == file
        ]
        reference_s = max(
            (self.manifest.sum_reference_s(variant, *each) for each in segments), default=0.0
        )
        return min(max_threads, max(USUAL_THREADS, int(reference_s / THREADED_FROM_S)))

    def _read_weights(self, variant: str, info: VariantInfo) -> _Weights:
        """The weights of a variant, read and verified once for all its sessions."""
        if info.weights not in self._weights:
            data = self._read(info.weights) if info.weights is not None else b""
            try:
                arrays = load_tensors(data) if data else {}
            except SafetensorError as exc:
                raise UnknownModel(
                    f"the weights of {self.manifest.model}/{variant} are not safetensors: {exc};"
                    " rebuild the model"
                ) from exc
            values = {
                name: ort.OrtValue.ortvalue_from_numpy(array) for name, array in arrays.items()
            }
            # Optimising takes further copies.
            is_tight = self.manifest.full_variant in (*self.compact, *self.absent)
            self._weights[info.weights] = _Weights(
                values, None if info.is_small or is_tight else {}
            )
        return self._weights[info.weights]

    def _get_info(self, variant: str) -> VariantInfo:
        if variant not in self.manifest.variants:
            raise UnknownModel(
                describe_unknown_name(
                    f"variant of {self.manifest.model}", variant, sorted(self.manifest.variants)
                )
            )
        return self.manifest.variants[variant]


class _Runner:
    """A session, and the checks and conversions of its tensors."""

    def __init__(
        self,
        session: ProviderSession,
        manifest: Manifest,
        variant: str,
        start: int,
        *,
        any_batch: bool,
    ) -> None:
        self.session: ProviderSession | BackendSession = session
        self.local = session
        """The session on this host, even if a backend replaces it."""
        self.shared_bytes = session.shared_bytes
        self._manifest = manifest
        self._variant = variant
        self._start = start
        self._any_batch = any_batch
        self._specs = manifest.variants[variant].cuts[start]
        self._inputs = session.input_names
        self._shapes = [spec.shape for spec in self._specs]
        self._dtypes = [np.dtype(spec.dtype) for spec in self._specs]
        self._floats = (
            []
            if manifest.own_inputs
            else [index for index, dtype in enumerate(self._dtypes) if dtype.kind == "f"]
        )
        """Indices of the input tensors that must be finite.

        A user's network may take NaN and infinity.
        """
        self._own = OwnInputs(manifest) if start == 0 and manifest.own_inputs else None
        self._has_texts = any(
            value.type == "tensor(string)" for value in session.session.get_outputs()
        )

    def run(self, tensors: Sequence[np.ndarray]) -> list[np.ndarray]:
        if self._are_typical(tensors):
            return self._compute(tensors)
        self._manifest.check_tensors(
            self._variant, self._start, tuple(map(make_tensor_spec, tensors))
        )
        num_values = sum(tensor.size for tensor in tensors)
        return self._compute(
            tensors,
            is_typical=False,
            is_large=num_values > LARGE_FACTOR * sum(map(math.prod, self._shapes)),
        )

    def run_batch(self, rows: Sequence[Sequence[np.ndarray]]) -> list[list[np.ndarray]]:
        # A server forms its own batches.
        may_batch = self._any_batch and self.session.provider != BACKEND
        if len(rows) < 2 or not may_batch or not all(map(self._are_typical, rows)):
            return [self.run(row) for row in rows]
        return unstack(self._compute(stack(rows)), len(rows))

    def _are_typical(self, tensors: Sequence[np.ndarray]) -> bool:
        """Whether the tensors have exactly the shapes and dtypes of this cut in the manifest."""
        has_shapes = [tensor.shape for tensor in tensors] == self._shapes
        return has_shapes and [tensor.dtype for tensor in tensors] == self._dtypes

    def _compute(
        self, tensors: Sequence[np.ndarray], *, is_typical: bool = True, is_large: bool = False
    ) -> list[np.ndarray]:
        for index in self._floats:
            if not np.isfinite(tensors[index]).all():
                raise InvalidTensor(
                    f"{self._format_name()}: tensor {index} contains NaN or infinity"
                )

        given = tensors if self._own is None else self._own.convert(tensors)
        try:
            outputs = self.session.run(
                dict(zip(self._inputs, given, strict=True)), frees_memory=is_large
            )
        except Exception as exc:  # the errors of ONNX Runtime have no common base
            raise_if_cancelled()
            if isinstance(exc, MemoryError) or NO_MEMORY.search(str(exc)):
                raise OutOfMemory(
                    f"{self._format_name()}: this machine has too little memory for these tensors:"
                    f" {exc}"
                ) from exc
            # The model is known to work on typical shapes. So with other shapes, any error counts
            # as the request's fault.
            if isinstance(exc, InvalidArgument) or not is_typical:
                raise InvalidTensor(
                    f"{self._format_name()}: the model does not take these tensors: {exc}"
                ) from exc
            raise

        if self._has_texts:
            return [to_message(tensor) for tensor in outputs]
        return outputs

    def _format_name(self) -> str:
        return f"{self._manifest.model}/{self._variant} cut {self._start}"


class _ResizingRunner(_Runner):
    """The first session of a variant with its own preprocessing.

    It takes one image: the full model's input, or the variant's pixels.
    """

    def __init__(
        self,
        session: ProviderSession,
        manifest: Manifest,
        variant: str,
        start: int,
        *,
        any_batch: bool,
    ) -> None:
        super().__init__(session, manifest, variant, start, any_batch=any_batch)
        preprocessing = manifest.variants[variant].preprocessing
        assert preprocessing is not None
        self._source = self._own
        self._own = None
        self._target = OwnInputs(preprocessing)
        self._pixels = ((manifest.input,), (preprocessing.input,))

    def run(self, tensors: Sequence[np.ndarray]) -> list[np.ndarray]:
        return self._compute(self._convert(tensors))

    def run_batch(self, rows: Sequence[Sequence[np.ndarray]]) -> list[list[np.ndarray]]:
        if not self._any_batch:
            return list(map(self.run, rows))
        return unstack(self._compute(stack(list(map(self._convert, rows)))), len(rows))

    def _convert(self, tensors: Sequence[np.ndarray]) -> list[np.ndarray]:
        specs = tuple(map(make_tensor_spec, tensors))
        if specs in self._pixels:
            pixels = tensors[0]
        elif (
            self._source is not None
            and self._manifest.are_own_inputs(specs)
            and self._manifest.fits_all_variants(specs)
        ):
            pixels = self._source.restore(tensors[0])
        else:
            raise InvalidTensor(
                f"{self._format_name()} takes one image of the size {format_specs(self._specs)};"
                f" got {format_specs(specs)}"
            )
        return [self._target.normalise(self._target.resize(pixels))]


class _Chain:
    """The sessions of successive stages."""

    def __init__(self, runners: Sequence[_Runner]) -> None:
        self._runners = runners

    def run(self, tensors: Sequence[np.ndarray]) -> list[np.ndarray]:
        for runner in self._runners:
            tensors = runner.run(tensors)
        return list(tensors)

    def run_batch(self, rows: Sequence[Sequence[np.ndarray]]) -> list[list[np.ndarray]]:
        for runner in self._runners:
            rows = runner.run_batch(rows)
        return [list(row) for row in rows]


def make_random_inputs(info: VariantInfo, cut: int, rng: np.random.Generator) -> list[np.ndarray]:
    """Tensors of a cut for a measurement.

    They are random, except that tensors with sizes or settings get their recorded values.
    """
    tensors = [draw_tensor(spec, rng) for spec in info.cuts[cut]]
    for index, tensor in enumerate(tensors):
        if (values := info.parameters.get(f"{cut}/{index}")) is not None:
            tensor.flat[:] = values
    return tensors


def _make_trial_inputs(manifest: Manifest, variant: str, cut: int) -> Sequence[np.ndarray]:
    """Random inputs for the session of a segment."""
    tensors = make_random_inputs(manifest.variants[variant], cut, np.random.default_rng(0))
    if cut == 0 and (preprocessing := manifest.variants[variant].preprocessing):
        return OwnInputs(preprocessing).convert(
            [draw_tensor(preprocessing.input, np.random.default_rng(0))]
        )
    if cut == 0 and manifest.own_inputs:
        return OwnInputs(manifest).convert(tensors)
    return tensors


def have_same_outputs(earlier: Path, later: Path) -> bool:
    """Whether the full models in two folders agree on an example of the earlier one."""
    inputs = load_examples(earlier, "test").inputs(0)
    new_outputs, old_outputs = (
        engine.run(engine.manifest.full_variant, *engine.manifest.whole_segment, inputs)
        for engine in (Engine(later), Engine(earlier))
    )
    return measure_deviation(new_outputs, old_outputs).relative <= TOLERANCE
