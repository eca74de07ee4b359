"""A backend: an inference server that computes the whole model for a node.

The node keeps its own session of the model. That gives the reference responses, and computes while
the server is not in use.

    not in use --- a check passes ------------------------> in use
    in use ------- a request or a check fails, or is late --> not in use
    any state ---- a result is wrong ----------------------> quarantined
    quarantined -- PROBATION_CHECKS pass, or the owner deletes the quarantine's file --> not in use

A check sends the probe, which is an input with known outputs, and the input of the latest request.
Each new connection also begins with the probe, because it may lead to a server that has started
with other weights.

An `Engine` (engine.py) wraps its session of the whole model in a `BackendSession`. The node's
workers then call `run`, and a thread of runtime/node/workers/worker_process.py calls `check`.
"""

from __future__ import annotations

import logging
import time
import weakref
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.tensor_types import TEXT
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.inference.backend_client import BackendConnection, BackendError
from drlctl.runtime.inference.deviation import TOLERANCE, measure_deviation
from drlctl.runtime.inference.precision import agree
from drlctl.runtime.inference.providers import BACKEND, MAX_BACKEND_WORKERS, BackendConfig
from drlctl.runtime.inference.sessions import Feed, ProviderSession
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES

log = logging.getLogger(__name__)

CHECK_LIMIT_S = 3.0
"""The time limit of a request during a check is the model's reference time plus this."""
LATE_FACTOR, STALL_S = 4.0, 0.25
"""The time after which a response is late.

That is `LATE_FACTOR` times the longest recent duration, plus `STALL_S` for a pause of the host.
"""
PROBATION_CHECKS = 300
"""Clean checks that end a quarantine.

They take 10 minutes or more, and find one wrong replica among 100 with a probability over 99.9 %.
"""
REPLY_BYTES, BYTES_PER_VALUE = 1 << 20, 64
"""A reply may have REPLY_BYTES, and BYTES_PER_VALUE for each value of the probe's outputs.

Larger inputs get more in proportion.
"""
ROUNDING = 1e-6
"""The relative error of a few operations in float32."""
BAD_REQUEST = (400, 413, 415, 422, 500)
"""Servers refuse an input or its encoding with these statuses."""


class _Probe(NamedTuple):
    """An input, and the outputs that the local session computes for it."""

    feed: Feed
    outputs: list[np.ndarray]


class BackendSession:
    """The whole model on a server, with the methods of its `local` session.

    Any thread may call `run`, and one at a time `check`.
    """

    def __init__(
        self,
        local: ProviderSession,
        manifest: Manifest,
        config: BackendConfig,
        example: Sequence[np.ndarray],
        *,
        is_exact: bool,
    ) -> None:
        """`is_exact`: whether the model's file has full precision."""
        self._local = local
        self._is_exact = is_exact
        self._manifest = manifest
        self._config = config
        self._url = config.find_url(manifest.model)
        self._idle: deque[BackendConnection] = deque()
        weakref.finalize(self, _close_all, self._idle)
        self._durations_s: deque[float] = deque(maxlen=2 * MAX_BACKEND_WORKERS)
        self._check_limit_s = CHECK_LIMIT_S + manifest.full_reference_s
        self._is_binary = False
        """Whether tensors go to the server as raw bytes, and not as JSON."""
        self._probe: _Probe | None = None
        self._latest: Feed | None = dict(zip(local.input_names, example, strict=True))
        """The input of the latest request, at first `example`.

        None if no request has come since the last check.
        """
        self.fallback = (
            f"the server at {self._url} waits for a request whose response can be compared"
        )
        """Why the server is not in use; empty while it is."""
        self._mark = Path(config.quarantine_dir, f"quarantine-{manifest.version}")
        """A file with which a quarantine outlasts the process."""
        self._is_marked = self._mark.exists()
        self._checks_left = PROBATION_CHECKS * self._is_marked
        self.check()

    @property
    def provider(self) -> str:
        """The name of the provider that currently computes.

        It is the backend, or the local session's provider while the server is not in use.
        """
        if self.fallback:
            return self._local.provider
        return BACKEND

    def run(self, feed: Feed, *, frees_memory: bool = False) -> list[np.ndarray]:
        """Compute the outputs on the server, or locally if it is not in use or fails.

        The arguments are those of `ProviderSession.run`.

        An input that also fails locally does not count as the server's fault.
        """
        outputs = error = None
        try:
            outputs = None if self.fallback else self._ask(feed, self._find_limit_s(feed))
        except BackendError as exc:
            error = exc
            if not exc.status:  # the input cannot be the cause
                self._fall_back(exc)

        if outputs is None or self._checks_left:  # another thread may just have caught the server
            outputs = self._local.run(feed, frees_memory=frees_memory)
        # The input works locally, so the server is at fault.
        if error is not None and _are_finite(outputs):
            self._fall_back(error)

        self._latest = feed
        return outputs

    def check(self) -> None:
        """Compare the server with the local session, and use it from now on if it agrees."""
        self._local.check()
        feed, self._latest = self._latest, None
        latest = self._compute_reference(feed)
        self._probe = self._probe or latest  # the first input with useful outputs becomes the probe
        if self._probe is None:
            return
        if self._is_marked and not self._mark.exists():
            self._is_marked = False
            self._checks_left = 0

        was_unused = bool(self.fallback)
        try:
            if was_unused:
                self._negotiate(self._probe)
            for probe in filter(None, (self._probe, latest)):
                self._verify(probe)
            if self._checks_left:
                self._checks_left -= 1
                if not self._checks_left:
                    with suppress(OSError):
                        self._mark.unlink()
                raise BackendError(
                    f"it gave wrong results, and must pass {PROBATION_CHECKS} checks; to skip them,"
                    f" delete {self._mark}"
                )
        except BackendError as exc:
            self._fall_back(exc)
            return

        if was_unused and not self._checks_left:
            log_state("a backend computes the model", {"url": self._url})
            self.fallback = ""

    def _compute_reference(self, feed: Feed | None) -> _Probe | None:
        """The local outputs for an input.

        The result is None if they are useless for a comparison, as when a detector finds nothing.
        """
        if feed is None or not _are_finite(list(feed.values())):
            return None
        try:
            outputs = self._local.run(feed)
        except Exception as exc:  # noqa: BLE001  # a model may refuse random inputs with any error
            log.debug("%s has no reference response: %s", self._manifest.model, exc)
            return None
        if _are_finite(outputs) and any(map(np.any, outputs)):
            return _Probe(feed, outputs)
        return None

    def _negotiate(self, probe: _Probe) -> None:
        """Try binary tensors, which some servers take without saying so."""
        _close_all(self._idle)
        self._is_binary = all(
            tensor.dtype != TEXT
            for tensor in (*self._manifest.own_inputs, *self._manifest.own_outputs)
        )
        try:
            self._verify(probe)
        except BackendError as exc:
            if exc.status not in BAD_REQUEST:
                raise
            self._is_binary = False

    def _verify(self, probe: _Probe) -> None:
        if outputs := self._ask(probe.feed, self._check_limit_s):
            self._compare(outputs, probe)

    def _compare(self, outputs: list[np.ndarray], probe: _Probe) -> None:
        """If the outputs are wrong, quarantine the server and raise BackendError.

        That input becomes the probe.
        """
        is_wrong = not agree(outputs, probe.outputs, is_exact=self._is_exact)
        if is_wrong and (probe is self._probe or self._is_stable(probe)):
            difference = measure_deviation(outputs, probe.outputs)
            self._probe = probe
            self._checks_left = PROBATION_CHECKS
            with suppress(OSError):
                if self._config.quarantine_dir:
                    self._mark.touch()
                    self._is_marked = True
            raise BackendError(
                f"its outputs differ by {difference.absolute:.1g}; serve the released model there,"
                " with the precision of its file"
            )

    def _is_stable(self, probe: _Probe) -> bool:
        """Whether the reference outputs stay the same under rounding errors in the input.

        If not, a correct server may differ too.
        """
        rng = np.random.default_rng(0)
        floats = {name: tensor for name, tensor in probe.feed.items() if tensor.dtype.kind == "f"}
        moved = {
            name: np.asarray(tensor * rng.normal(1, ROUNDING, tensor.shape), tensor.dtype)
            for name, tensor in floats.items()
        }
        other = self._compute_reference({**probe.feed, **moved})
        return (
            other is not None
            and measure_deviation(other.outputs, probe.outputs).relative <= TOLERANCE
        )

    def _fall_back(self, error: BackendError) -> None:
        reason = f"the server at {self._url} is not used, because {error}"
        if reason != self.fallback:
            log.warning("%s", reason)
        self.fallback = reason

    def _find_limit_s(self, feed: Feed) -> float:
        """The time after which the server's response is late.

        An input that is larger than the probe gets more time in proportion.
        """
        late_s = LATE_FACTOR * max(self._durations_s.copy()) + STALL_S
        return min(late_s, self._check_limit_s) * self._measure_scale(feed)

    def _measure_scale(self, feed: Feed) -> float:
        assert self._probe
        return max(1.0, _count_values(feed.values()) / _count_values(self._probe.feed.values()))

    def _ask(self, feed: Feed, limit_s: float) -> list[np.ndarray] | None:
        """The server's outputs; None for an input that it need not take, such as a larger batch.

        Raises BackendError.
        """
        assert self._probe
        has_probe_shapes = all(
            feed[name].shape == tensor.shape for name, tensor in self._probe.feed.items()
        )

        # JSON has neither NaN nor infinity.
        if not self._is_binary and not _are_finite(list(feed.values())):
            return None

        try:
            outputs = self._send(feed, self._probe, limit_s)
        except BackendError as exc:
            if exc.status in BAD_REQUEST and not has_probe_shapes:
                return None
            raise

        found = self._describe(outputs, has_probe_shapes=has_probe_shapes)
        expected = self._describe(self._probe.outputs, has_probe_shapes=has_probe_shapes)
        if found != expected or not _are_finite(outputs):
            raise BackendError(
                "its outputs have the wrong type or shape, or are not finite", HTTPStatus.OK
            )
        return outputs

    def _describe(self, outputs: list[np.ndarray], *, has_probe_shapes: bool) -> list[object]:
        """The types and shapes of outputs, to compare with the probe's.

        Where shapes may differ, only their dimensions are counted.
        """
        has_fixed_shapes = (
            has_probe_shapes and not self._manifest.variants[self._manifest.full_variant].varying
        )
        as_declared = [
            own.allows(tensor.shape)
            for own, tensor in zip(self._manifest.own_outputs, outputs, strict=False)
        ]
        return [
            as_declared,
            [
                (tensor.dtype, tensor.shape if has_fixed_shapes else tensor.ndim)
                for tensor in outputs
            ],
        ]

    def _send(self, feed: Feed, probe: _Probe, limit_s: float) -> list[np.ndarray]:
        """Use an idle connection, or a new one if there is none or the server has closed it."""
        try:
            with suppress(IndexError):  # no connection is idle
                return self._infer(self._idle.pop(), feed, limit_s, keeps_connection=True)
        except BackendError as exc:
            was_closed = isinstance(exc.__cause__, OSError) and not isinstance(
                exc.__cause__, TimeoutError
            )
            if not was_closed:
                raise

        connection = BackendConnection(self._url, self._config)
        try:
            self._compare(
                self._infer(connection, probe.feed, limit_s, keeps_connection=False), probe
            )
        except BackendError:
            connection.close()
            raise
        return self._infer(connection, feed, limit_s, keeps_connection=True)

    def _infer(
        self, connection: BackendConnection, feed: Feed, limit_s: float, *, keeps_connection: bool
    ) -> list[np.ndarray]:
        """Send one request.

        `keeps_connection`: afterwards, put the connection among the idle ones, where any thread may
        take it.
        """
        began_at_s = time.perf_counter()
        inputs = dict(zip(self._manifest.input_names, feed.values(), strict=True))
        assert self._probe
        typical_bytes = REPLY_BYTES + BYTES_PER_VALUE * _count_values(self._probe.outputs)
        max_bytes = typical_bytes * self._measure_scale(feed)
        outputs = connection.infer(
            inputs, limit_s, int(min(max_bytes, MAX_TENSOR_BYTES)), is_binary=self._is_binary
        )
        self._durations_s.append(time.perf_counter() - began_at_s)
        if keeps_connection and connection.is_open:
            self._idle.append(connection)

        names = self._manifest.output_names
        if outputs.keys() >= set(names):
            return [outputs[name] for name in names]
        return list(outputs.values())  # the server has other names, so their order must do


def _count_values(tensors: Iterable[np.ndarray]) -> int:
    return sum(map(np.size, tensors)) or 1


def _are_finite(tensors: Sequence[np.ndarray]) -> bool:
    return all(tensor.dtype.kind != "f" or np.isfinite(tensor).all() for tensor in tensors)


def _close_all(connections: deque[BackendConnection]) -> None:
    with suppress(IndexError):
        while True:
            connections.pop().close()
