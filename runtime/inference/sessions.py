"""ONNX Runtime sessions on execution providers.

A provider that fails is replaced by the next one, and is tried again later.

ONNX Runtime replaces failing providers too, but only for some errors, and it prints to standard
output.

An `Engine` (engine.py) describes each segment as a `Graph`, and runs it in a `ProviderSession`.
`open_session` loads a graph on one provider. `rank_providers` times the providers of this host, if
the configuration names none. accelerators.py starts them.
"""

from __future__ import annotations

import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnxruntime as ort

from drlctl.runtime.errors import OutOfMemory, SystemFailure
from drlctl.runtime.host.limits import read_free_memory_bytes
from drlctl.runtime.inference import tensorrt_cache
from drlctl.runtime.inference.accelerators import (
    FATAL,
    create_session,
    find_start_error,
    needs_new_process,
    shorten_error,
    silence_errors,
    try_accelerators,
)
from drlctl.runtime.inference.precision import agree, has_full_precision
from drlctl.runtime.inference.providers import CPU, PROVIDERS, split_name
from drlctl.runtime.inference.shared_weights import (
    OptimisedGraph,
    count_shareable,
    count_value_bytes,
    optimise,
)

log = logging.getLogger(__name__)

MIN_RUNS, MIN_TIMING_S = 5, 0.05
"""A provider is timed for at least this number of runs and this time. The fastest run counts."""
MIN_GAIN = 0.1
"""The share of the CPU's time that another provider must at least save.

Another provider takes more time and memory to load.
"""
MEMORY_SHARE = 0.75
"""Share of the free memory that the tensors of all graphs may use.

A request that needs more fails, and the process goes on.
"""

MAX_COPIED_BYTES = 1 << 30
"""The most memory for the weights of a graph's sessions for batches.

The accelerator also needs room for other models, and for the next version of this one.
"""

Feed = dict[str, np.ndarray]

_RUN_OPTIONS: ContextVar[Cancellation | None] = ContextVar("run options", default=None)


class Graph(NamedTuple):
    """A graph with the weights that are not in its file."""

    name: str
    """The graph's name in log messages."""
    data: bytes
    weights: Mapping[str, ort.OrtValue]
    """Sessions copy them. Source: AddExternalInitializers in ONNX Runtime's C API."""
    example: Callable[[], Sequence[np.ndarray]]
    """Makes inputs for a trial run."""
    num_threads: int = 1
    optimised: dict[bytes, OptimisedGraph] | None = None
    """A cache by `data`.

    With it, sessions on the CPU share the weights of convolutions (shared_weights.py).
    """
    kept: Path | None = None
    """The file in which to keep the optimised graph."""
    any_batch: bool = False
    """Whether it takes any number of rows, and computes each as it would alone."""
    expected: Sequence[np.ndarray] | None = None
    """The outputs for `example`. By default, the CPU computes them."""


class Ranking(NamedTuple):
    """The execution providers of this host for a graph."""

    order: tuple[str, ...]
    """The best comes first, and the CPU last."""
    missing: dict[str, str]
    """Provider that cannot start -> why."""
    wrong: dict[str, str]
    """Provider whose results differ from the CPU's -> the error."""


class WrongProvider(SystemFailure):
    """An execution provider whose results differ from the CPU's."""


class UnusedProvider(SystemFailure):
    """An execution provider that supports no operator of a graph."""


class RunCancelled(SystemFailure):
    """A computation was cancelled. Neither its input nor its provider is at fault."""


class Cancellation(ort.RunOptions):  # type: ignore[misc]  # ONNX Runtime has no types
    """Run options with which another thread stops the runs and waits of a `with` block.

    A run stops after its current operator.
    """

    def __init__(self) -> None:
        super().__init__()
        self.freeing = _make_free_options()
        """The options for runs that return their spare memory."""
        self.signal: Future[None] = Future()

    def __enter__(self) -> None:
        _RUN_OPTIONS.set(self)

    def __exit__(self, *exc: object) -> None:
        _RUN_OPTIONS.set(None)

    def cancel(self) -> None:
        """Make the current run or wait raise RunCancelled, and all later ones in the block."""
        self.terminate = self.freeing.terminate = True
        with suppress(InvalidStateError):  # it was cancelled before
            self.signal.set_result(None)


def raise_if_cancelled() -> None:
    """Raise RunCancelled if this thread is in the block of a Cancellation that was cancelled."""
    cancellation = _RUN_OPTIONS.get()
    if cancellation is not None and cancellation.terminate:
        raise RunCancelled("the computation was cancelled")


def wait_unless_cancelled(limit_s: float, *results: Future[Any]) -> None:
    """Wait for `limit_s`, or until one of the results is ready. Raises RunCancelled."""
    cancellation = _RUN_OPTIONS.get() or Cancellation()
    wait([cancellation.signal, *results], limit_s, FIRST_COMPLETED)
    raise_if_cancelled()


class ProviderSession:
    """A graph on the first execution provider that can load it. Thread-safe.

    Raises the error of the last provider if all fail.
    """

    def __init__(self, graph: Graph, providers: Sequence[str]) -> None:
        self._graph = graph
        self._providers = tuple(providers)
        self._changing = threading.Lock()
        has_sizes = graph.any_batch and self._providers != (CPU,)
        self._row_shapes = [tensor.shape[1:] for tensor in graph.example()] if has_sizes else []
        self._by_size: dict[int, ort.InferenceSession] = {}
        """The session in use, and on an accelerator those for larger batches."""
        self.missing: dict[str, str] = {}
        """Provider that has not started -> why."""
        self._failures: dict[str, str] = {}
        """Provider that has failed -> its error."""
        self.retried: list[str] = []
        """The failed providers that may recover, in the order of `_providers`."""
        for provider in providers:
            try:
                self._use(provider, open_session(graph, provider))
                break
            except Exception as exc:  # the errors of ONNX Runtime have no common base
                if provider == providers[-1]:
                    raise
                log.warning(
                    "%s: cannot use the execution provider %s: %s", graph.name, provider, exc
                )
                # ONNX Runtime has no error of its own for a missing driver or library.
                if needs_new_process(error := find_start_error(provider)):
                    self.missing[provider] = error
                else:
                    self._add_failure(provider, exc)
        self.input_names = [value.name for value in self.session.get_inputs()]

    @property
    def fallback(self) -> str:
        """Why the session does not use the first provider; empty if no provider has failed."""
        failures = self._failures.copy().items()
        return next(
            (
                f"{self.provider} computes in place of {provider}: {error}"
                for provider, error in failures
            ),
            "",
        )

    def check(self) -> None:
        """Return to a provider that has failed, if it loads and computes as the CPU does."""
        for index, provider in enumerate(self.retried.copy()):
            try:
                with silence_errors():
                    session = open_session(self._graph, provider)
            except WrongProvider as exc:
                self.retried.remove(provider)
                self._add_failure(provider, exc)
                return
            # The errors of ONNX Runtime have no common base.
            except Exception as exc:  # noqa: BLE001
                log.debug("%s: %s still fails: %s", self._graph.name, provider, exc)
                continue

            with self._changing:
                # The providers after this one are no longer needed, so their failures are forgotten
                # too.
                for recovered in self._providers[self._providers.index(provider) :]:
                    self._failures.pop(recovered, None)
                del self.retried[index:]
                self._use(provider, session)

            log.warning("%s: the execution provider %s works again", self._graph.name, provider)
            return

    def _add_failure(self, provider: str, error: Exception) -> None:
        if not isinstance(error, UnusedProvider):
            self._failures[provider] = shorten_error(error)
        if not isinstance(error, WrongProvider | UnusedProvider):
            self.retried.append(provider)

    def run(self, feed: Feed, *, frees_memory: bool = False) -> list[np.ndarray]:
        """Compute all outputs, with the next provider if this one fails.

        Raises its error if all fail, and RunCancelled.

        `frees_memory`: afterwards, return the memory that ONNX Runtime would keep for the next run.
        """
        if self.provider != CPU and (num_rows := self._count_rows(feed)) > 1:
            return self._run_padded(feed, num_rows)
        return self._run_on(self.session, feed, frees_memory=frees_memory)

    def add_batch_size(self, size: int) -> None:
        """On an accelerator, open a session for batches of this size, and run it once.

        CUDA plans each convolution anew whenever a session's input shape changes, which takes up
        to a second and cannot be cancelled. So each session only ever gets one shape.
        Raises OutOfMemory if the accelerator cannot have another session.
        """
        by_size, provider, graph = self._by_size, self.provider, self._graph
        if provider == CPU or size in by_size:
            return
        num_bytes = len(graph.data) + sum(map(count_value_bytes, graph.weights.values()))
        if len(by_size) * num_bytes > MAX_COPIED_BYTES:
            raise OutOfMemory(f"{graph.name} is too large for another copy of its weights")

        try:
            row = _make_trial_feed(by_size[1], graph)
            batch = [tensor.repeat(size, axis=0) for tensor in row.values()]
            expected = [tensor.repeat(size, axis=0) for tensor in by_size[1].run(None, row)]
            sized = graph._replace(example=lambda: batch, expected=expected)
            by_size[size] = open_session(sized, provider)
        except Exception as exc:  # the errors of ONNX Runtime have no common base
            log.info("%s: %s takes no batches of %d: %s", graph.name, provider, size, exc)
            raise OutOfMemory(f"{graph.name} cannot run batches of {size}: {exc}") from exc

    def drop_batch_sizes(self, max_batch: int) -> None:
        """Close the sessions for larger batches."""
        with self._changing:
            self._by_size = {size: one for size, one in self._by_size.items() if size <= max_batch}

    def _count_rows(self, feed: Feed) -> int:
        """The size of a batch whose rows are independent and have the example's shapes; else 0."""
        shapes = [tensor.shape for tensor in feed.values()]
        first = shapes[0][:1] if self._row_shapes else ()
        is_batch = first and shapes == [(*first, *shape) for shape in self._row_shapes]
        return first[0] if is_batch else 0

    def _run_padded(self, feed: Feed, num_rows: int) -> list[np.ndarray]:
        """Compute a batch in the sizes that have a session. Copies of the last row fill it up."""
        parts = []
        start = 0
        while start < num_rows:
            by_size = self._by_size.copy()
            size = min((one for one in by_size if one >= num_rows - start), default=max(by_size))
            rows = np.arange(start, start + size).clip(max=num_rows - 1)
            padded = {name: tensor[rows] for name, tensor in feed.items()}
            parts.append(self._run_on(by_size[size], padded))
            start += size
        return [np.concatenate(column)[:num_rows] for column in zip(*parts, strict=True)]

    def _run_on(
        self, session: ort.InferenceSession, feed: Feed, *, frees_memory: bool = False
    ) -> list[np.ndarray]:
        current = self.session
        options = _RUN_OPTIONS.get()
        if frees_memory:
            options = _make_free_options() if options is None else options.freeing
        try:
            return session.run(self._outputs, feed, options)
        except Exception as exc:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
            raise_if_cancelled()
            return self._run_on_next(current, feed, options, exc)

    def _use(self, provider: str, session: ort.InferenceSession) -> None:
        self.session = session
        self.provider = provider
        self._by_size = {1: session}
        shared = session.shared.values() if isinstance(session, _SharingSession) else ()
        self.shared_bytes = sum(map(count_value_bytes, shared))
        """Size of the weights that the session uses without a copy of its own."""
        self._opened = {provider: session}
        """The session in use, and those that `_run_on_next` has opened on later providers."""
        self._outputs = [value.name for value in session.get_outputs()]
        if provider == self._providers[-1] and not self.retried:
            # No other session will be opened.
            self._graph = self._graph._replace(data=b"", weights={}, optimised=None)

    def _run_on_next(
        self,
        failed: ort.InferenceSession,
        feed: Feed,
        options: ort.RunOptions | None,
        error: Exception,
    ) -> list[np.ndarray]:
        """Try the next providers, and keep the first that succeeds.

        If all fail, the input is the cause, and nothing changes.
        """
        with self._changing:
            first = self._providers.index(self.provider)
            # If not, another thread has replaced it, and its new session is tried first.
            if self.session is failed:
                first += 1

            for provider in self._providers[first:]:
                try:
                    if provider not in self._opened:
                        self._opened[provider] = open_session(self._graph, provider)
                    outputs: list[np.ndarray] = self._opened[provider].run(
                        self._outputs, feed, options
                    )
                except Exception as exc:  # noqa: BLE001  # as above
                    raise_if_cancelled()
                    log.debug("%s: %s fails too: %s", self._graph.name, provider, exc)
                    continue
                if provider != self.provider:
                    log.warning(
                        "%s: the execution provider %s failed, %s replaces it: %s",
                        self._graph.name,
                        self.provider,
                        provider,
                        error,
                    )
                    self._add_failure(self.provider, error)
                    self._use(provider, self._opened[provider])
                return outputs
        raise error


def open_session(graph: Graph, provider: str) -> ort.InferenceSession:
    """Load a graph on one execution provider, and compare one run with the CPU's.

    Operators that the provider does not support run on the CPU. Raises MissingProvider,
    UnusedProvider, WrongProvider, and the errors of ONNX Runtime.
    """
    if provider == CPU:
        return _open_on_cpu(graph)
    if provider == "openvino:CPU":
        return _open_and_compare(graph, provider, {"INFERENCE_NUM_THREADS": str(graph.num_threads)})
    if split_name(provider)[0] == "tensorrt":
        return _open_on_tensorrt(graph, provider)
    return _open_and_compare(graph, provider, {})


def _open_on_tensorrt(graph: Graph, provider: str) -> ort.InferenceSession:
    folder = tensorrt_cache.prepare_folder(provider, graph.data, graph.weights)
    settings = tensorrt_cache.make_settings(folder)
    try:
        return _open_and_compare(graph, provider, settings)
    except Exception as exc:  # the errors of ONNX Runtime have no common base
        if tensorrt_cache.UNREADABLE not in str(exc):
            raise

    log.warning("%s: TensorRT compiles it again, because it cannot read its engine", graph.name)
    shutil.rmtree(folder)  # the provider makes it again
    return _open_and_compare(graph, provider, settings)


def _open_and_compare(
    graph: Graph, provider: str, settings: Mapping[str, str]
) -> ort.InferenceSession:
    options = _make_options(graph)
    options.add_session_config_entry("session.record_ep_graph_assignment_info", "1")
    session = create_session(graph.data, options, provider, settings)
    if not _computes(session, PROVIDERS[split_name(provider)[0]].full_name):
        raise UnusedProvider("it supports no operator of this graph")

    feed = _make_trial_feed(session, graph)
    expected = graph.expected or _open_on_cpu(graph._replace(optimised=None)).run(None, feed)
    if not agree(session.run(None, feed), expected, is_exact=has_full_precision(graph.data)):
        raise WrongProvider(f"its results differ from those of the CPU for {graph.name}")
    return session


class _SharingSession(ort.InferenceSession):  # type: ignore[misc]  # ONNX Runtime has no types
    """A CPU session that uses shared weights without copying them, and keeps them alive."""

    def __init__(self, graph: Graph, optimised: OptimisedGraph) -> None:
        options = _make_cpu_options(graph._replace(weights=optimised.weights))
        options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_DISABLE_ALL
        for name, value in optimised.shared.items():
            options.add_initializer(name, value)
        super().__init__(
            optimised.data, options, providers=[PROVIDERS[CPU].full_name], enable_fallback=0
        )
        self.shared = optimised.shared


def _open_on_cpu(graph: Graph) -> ort.InferenceSession:
    if graph.optimised is not None and count_shareable(graph.weights):
        try:
            if graph.data not in graph.optimised:
                graph.optimised[graph.data] = optimise(
                    graph.data, _make_cpu_options(graph._replace(num_threads=1)), graph.kept
                )
            return _SharingSession(graph, graph.optimised[graph.data])
        except Exception as exc:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
            log.info(
                "%s: its session has a copy of the weights, because they cannot be shared: %s",
                graph.name,
                exc,
            )

    return ort.InferenceSession(
        graph.data,
        _make_cpu_options(graph),
        providers=[PROVIDERS[CPU].full_name],
        enable_fallback=0,
    )


def _make_cpu_options(graph: Graph) -> ort.SessionOptions:
    options = _make_options(graph)
    # Errors are raised too, and warnings are about how the graph was exported.
    options.log_severity_level = FATAL
    return options


def _make_options(graph: Graph) -> ort.SessionOptions:
    options = ort.SessionOptions()
    options.intra_op_num_threads = graph.num_threads
    options.inter_op_num_threads = 1
    options.execution_mode = ort.ExecutionMode.ORT_SEQUENTIAL

    # A graph may name no file.
    options.add_session_config_entry(
        "session.model_external_initializers_file_folder_path", os.devnull
    )

    # Idle threads would use a core after each run.
    options.add_session_config_entry("session.force_spinning_stop", "1")
    _limit_shared_memory()
    options.add_session_config_entry("session.use_env_allocators", "1")

    # So that dropping a model frees the weights.
    options.add_session_config_entry("session.use_device_allocator_for_initializers", "1")
    if graph.weights:
        options.add_external_initializers(list(graph.weights), list(graph.weights.values()))
    return options


def rank_providers(graph: Graph) -> Ranking:
    """Order the execution providers of this host that compute a graph faster than the CPU.

    A provider that starts, but fails with this graph, follows the measured ones. A ProviderSession
    then reports it and tries it again, because its memory may be full only for now.
    """
    errors = try_accelerators()
    missing = {provider: error for provider, error in errors.items() if needs_new_process(error)}
    wrong: dict[str, str] = {}
    failed: list[str] = []
    times_s: dict[str, float] = {}
    for provider in [provider for provider in errors if provider not in missing]:
        try:
            times_s[provider] = _time_provider_s(graph, provider)
        except UnusedProvider as exc:
            log.info("%s: does not use the execution provider %s: %s", graph.name, provider, exc)
        except WrongProvider as exc:
            wrong[provider] = str(exc)
        except Exception:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
            failed.append(provider)

    for provider, error in (missing | wrong).items():
        log.warning("%s: cannot use the execution provider %s: %s", graph.name, provider, error)
    return Ranking((*_list_faster(graph, times_s), *failed, CPU), missing, wrong)


def _list_faster(graph: Graph, times_s: Mapping[str, float]) -> list[str]:
    """Those of the timed providers that are worth using in place of the CPU, the fastest first."""
    if not times_s:
        return []
    cpu_s = _time_provider_s(graph, CPU)
    others = ", ".join(f"{run_s * 1e3:.2f} ms on {provider}" for provider, run_s in times_s.items())
    log.info("%s takes %.2f ms on %s, %s", graph.name, cpu_s * 1e3, CPU, others)

    faster = [provider for provider, run_s in times_s.items() if run_s < (1 - MIN_GAIN) * cpu_s]
    return sorted(faster, key=times_s.__getitem__)


def _time_provider_s(graph: Graph, provider: str) -> float:
    session = open_session(graph, provider)
    return _time_fastest_run_s(session, _make_trial_feed(session, graph))


def _make_trial_feed(session: ort.InferenceSession, graph: Graph) -> Feed:
    return {
        value.name: tensor
        for value, tensor in zip(session.get_inputs(), graph.example(), strict=True)
    }


def _computes(session: ort.InferenceSession, full_name: str) -> bool:
    """Whether the provider computes a part of the graph.

    Before version 1.24, ONNX Runtime does not tell: True.
    """
    if not hasattr(session, "get_provider_graph_assignment_info"):
        return True
    return any(part.ep_name == full_name for part in session.get_provider_graph_assignment_info())


def _time_fastest_run_s(session: ort.InferenceSession, feed: Feed) -> float:
    times_s: list[float] = []
    while len(times_s) < MIN_RUNS or sum(times_s) < MIN_TIMING_S:
        started_at_s = time.perf_counter()
        session.run(None, feed)
        times_s.append(time.perf_counter() - started_at_s)
    return min(times_s)


@cache
def _limit_shared_memory() -> None:
    """Create the allocator that sessions share."""
    most_bytes = int(MEMORY_SHARE * read_free_memory_bytes())
    memory = ort.OrtMemoryInfo(
        "Cpu", ort.OrtAllocatorType.ORT_ARENA_ALLOCATOR, 0, ort.OrtMemType.DEFAULT
    )
    # 1: as requested.
    ort.create_and_register_allocator(
        memory, ort.OrtArenaCfg({"max_mem": most_bytes, "arena_extend_strategy": 1})
    )


def _make_free_options() -> ort.RunOptions:
    options = ort.RunOptions()
    options.add_run_config_entry("memory.enable_memory_arena_shrinkage", "cpu:0")
    return options
