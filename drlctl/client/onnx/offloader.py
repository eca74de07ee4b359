"""Turns the calls of one ONNX Runtime session into requests to the device of this host.

A result of the site is used only after the same outputs, from the same model version and tiers,
have matched the session's own. A call that cannot be offloaded runs locally, and the log says why.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
from msgspec.structs import replace

from drlctl.client.onnx.advice import advise_release
from drlctl.client.onnx.backoff import Backoff
from drlctl.client.onnx.options import (
    Randomness,
    find_changing_entry,
    find_randomness,
    find_watched_call,
)
from drlctl.client.onnx.values import (
    StaysLocal,
    convert_feed,
    convert_output,
    is_same_output,
    name_warm_up,
)
from drlctl.client.responses import InferenceResponse
from drlctl.client.submitter import ServedModel, Submitter, prepare_request
from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.errors import DrlctlError, UnknownModel
from drlctl.runtime.transport.codecs import PACKED

log = logging.getLogger(__name__)

APPLICATION = "application"
WARM_UP_S = 0.02
"""A session first computes this long itself, to measure its own speed."""
QUICK_S = 0.002
"""During a pause, calls renew that measurement, unless they are quicker than this.

Measuring would slow such calls down.
"""
PATIENCE = 2.0
"""A request is cancelled after this multiple of the local time, plus a second."""
LOOK_UP_EVERY_S = 10.0
"""How soon a session notices a new site or release."""
NUM_PAUSES_SAID = 3
"""After this many pauses in a row, the log says that offloading saves no time."""

_said: set[tuple[str, str]] = set()
"""The models and reasons that the log has."""


class LocalCall:
    """A call in the application's process.

    It is computed at most once, when its outputs are needed.
    """

    def __init__(self, compute: Callable[[], list[Any]]) -> None:
        self._compute = compute
        self.outputs: list[Any] | None = None
        self.took_s = 0.0

    def run(self) -> list[Any]:
        """The outputs. Raises ONNX Runtime's errors."""
        if self.outputs is None:
            began_at_s = time.perf_counter()
            self.outputs = self._compute()
            self.took_s = time.perf_counter() - began_at_s
        return self.outputs


class Offloader:
    """Offloads the calls of a session. Several threads may call it at once.

    `is_new`: whether the session has just been created. An older one may have read another file.
    """

    def __init__(self, session: onnxruntime.InferenceSession, *, is_new: bool) -> None:
        path = session._model_path
        self._source: Path | bytes = Path(path).absolute() if path else session._model_bytes or b""
        self._hash = ""
        self._randomness: Randomness = "none"
        self._obstacle = self._inspect(session, is_new=is_new)
        """Why no call is offloaded; empty if they may be."""
        self._label = (
            str(self._source) if path else f"the model in memory {self._hash[-8:]}".strip()
        )

        self._backoff = Backoff()
        self._num_pauses = 0
        self._local_s_per_value = 0.0
        self._total_local_s = 0.0
        self._is_quick = False
        self._verified: set[tuple[str, ...]] = set()
        """The cases in which the site's results have matched this session's.

        Each has the model version, the tiers, the output's name, and any warm-up input.
        """
        self._mismatched_versions: set[str] = set()

        self._model: ServedModel | None = None
        self._is_current = False
        """Whether the latest response has confirmed the version and SLO of `_model`."""
        if not self._obstacle:
            self._adopt(self._look_up())

    def _inspect(self, session: onnxruntime.InferenceSession, *, is_new: bool) -> str:
        """Read the model. Returns why it cannot be offloaded, or an empty text."""
        try:
            self._hash = hash_source(self._source)
            content = self._source if isinstance(self._source, bytes) else self._source.read_bytes()
        except OSError as exc:
            return f"its file cannot be read ({exc.strerror})"
        self._randomness = find_randomness(content)

        option = find_watched_call(session._sess_options_initial) or find_changing_entry(
            session.get_session_options()
        )
        if option:
            return f"{option} can change its results"
        if self._randomness == "seeded":
            return "its results follow a random seed"
        if self._randomness == "unknown":
            return "its results may follow a random seed; import drlctl before onnxruntime"
        if self._randomness == "unseeded" and not is_new:
            return (
                "its random results cannot be verified; create its session after"
                " `patch_onnxruntime()`"
            )
        if not self._hash:
            return "its external weights are not beside its file"
        return ""

    def run(
        self,
        session: onnxruntime.InferenceSession,
        names: Sequence[str] | None,
        feed: Mapping[str, Any],
        run_options: Any,
        local: LocalCall,
    ) -> tuple[list[Any], str]:
        """The outputs of a call, and where they were computed.

        Raises only the errors of `local`.
        """
        if (self._is_quick and self._is_paused()) or getattr(run_options, "terminate", False):
            return local.run(), APPLICATION

        try:
            if self._obstacle:
                raise StaysLocal(self._obstacle)
            if isinstance(names, str) or not isinstance(names, Collection | None):
                raise StaysLocal("its output names are no list")
            if run_options is not None and not isinstance(run_options, onnxruntime.RunOptions):
                raise StaysLocal("its options are no RunOptions")
            if method := find_watched_call(run_options):
                raise StaysLocal(f"{method} can change its results")
            # A subclass may override `get_outputs`.
            types = {each.name: each.type for each in session._outputs_meta}
            wanted = [(name, types.get(name, "")) for name in names or types]
            return self._run_tensors(
                session, wanted, convert_feed(feed, session._inputs_meta), local
            )
        except StaysLocal as exc:
            reason = str(exc)

        # First, because an invalid call needs no other message than its error.
        outputs = local.run()
        self.explain(reason)
        return outputs, APPLICATION

    def explain(self, reason: str, describe: Callable[[], str] = str) -> None:
        """Log why a call stays local, once for each model and reason.

        `describe` gives a further sentence.
        """
        if (self._label, reason) not in _said:
            _said.add((self._label, reason))
            text = ". ".join(filter(None, [reason, describe()]))
            log.warning("drlctl: a call of %s runs locally, because %s.", self._label, text)

    def _run_tensors(
        self,
        session: onnxruntime.InferenceSession,
        wanted: list[tuple[str, str]],
        feed: dict[str, np.ndarray],
        local: LocalCall,
    ) -> tuple[list[Any], str]:
        """`wanted` has the name and ONNX type of each output. Raises StaysLocal."""
        model = self._find_model()
        if model is None:
            local.run()
            self.explain(
                "no site serves it here",
                lambda: advise_release(session, self._source, self._hash, feed),
            )
            return local.run(), APPLICATION
        self._check_call(model, wanted, feed)

        size = max(1, sum(tensor.size for tensor in feed.values()))
        if self._total_local_s < WARM_UP_S:
            self._measure(local, size)
        names = [name for name, _ in wanted]
        response = None
        if self._total_local_s >= WARM_UP_S and not self._is_paused():
            response = self._request(model, names, feed, size * self._local_s_per_value)
        if response is None:
            return self._measure(local, size), APPLICATION

        types = {own.name: own for own in model.manifest.own_outputs}
        outputs = [convert_output(response.tensors[name], types[name]) for name in names]
        keys: set[tuple[str, ...]] = {
            (response.version, response.computed_on, name) for name in names
        }
        if not keys <= self._verified and (warm_up := name_warm_up(feed)):
            # Zeros can hide other weights, so they verify no real input.
            keys = {(*key, warm_up) for key in keys}
        if keys <= self._verified:
            return outputs, response.computed_on

        expected = self._measure(local, size)
        if self._randomness == "unseeded" or all(
            map(is_same_output, outputs, expected, strict=False)
        ):
            self._verified |= keys
        else:
            self._mismatched_versions.add(response.version)
        return expected, APPLICATION

    def _is_paused(self) -> bool:
        return time.perf_counter() < self._backoff.paused_until_s

    def _measure(self, local: LocalCall, size: int) -> list[Any]:
        """Compute a call with `size` input values locally, and note the speed."""
        if local.outputs is None:
            local.run()
            self._local_s_per_value = local.took_s / size
            self._total_local_s += local.took_s
            self._is_quick = local.took_s < QUICK_S
        return local.run()

    def _check_call(
        self, model: ServedModel, wanted: list[tuple[str, str]], feed: dict[str, np.ndarray]
    ) -> None:
        """Raise StaysLocal unless the site's model can answer a call."""
        manifest = model.manifest
        if manifest.version in self._mismatched_versions:
            raise StaysLocal(
                "the site's result has differed from this session's, for example due to its"
                " options or provider"
            )
        if not _get_submitter(os.getpid()).is_connected:
            raise StaysLocal("the device is unreachable")

        for own in manifest.own_inputs:
            if own.name not in feed or not own.allows(feed[own.name].shape):
                raise StaysLocal(f"the site's model needs the input {own.name} as {own}")
        served = {own.name: own for own in manifest.own_outputs}
        for name, kind in wanted:
            if name not in served or not (kind.startswith("tensor") or served[name].map_keys):
                raise StaysLocal(
                    f"the site's model lacks the output {name}; add it again with --no-exits, and"
                    " release it"
                )

    def _request(
        self, model: ServedModel, names: list[str], feed: dict[str, np.ndarray], local_s: float
    ) -> InferenceResponse | None:
        """The site's response; None after a failure.

        `local_s`: the call's expected time in this process.
        """
        began_at_s = time.perf_counter()
        patience_s = PATIENCE * local_s
        try:
            response = _send(model, names, feed, patience_s)
        except (DrlctlError, TimeoutError, UnicodeError) as exc:
            ended_at_s = time.perf_counter()
            self._backoff.add(began_at_s - ended_at_s, patience_s, ended_at_s)
            self.explain(f"its request has failed with {type(exc).__name__}", exc.__str__)
            return None

        outcome = response.outcome
        has_same_slo = outcome.next_deadline_s in (0, model.deadline_s)
        self._is_current = not outcome.next_version and has_same_slo
        if response.computed_on == "device":  # the same processor cannot have saved time
            local_s = min(local_s, outcome.breakdown.compute_s[0])
        elif model.emulated:  # the application is not slowed down like the emulated device
            return response

        ended_at_s = time.perf_counter()
        is_paused = self._backoff.add(local_s - (ended_at_s - began_at_s), patience_s, ended_at_s)
        self._num_pauses = self._num_pauses + 1 if is_paused else 0
        if self._num_pauses == NUM_PAUSES_SAID:
            self.explain("the site is no faster at the moment; it is tried again within seconds")
        return response

    # ------------------------------------------------------------ the site's copy of the model

    def _find_model(self) -> ServedModel | None:
        """The last known model.

        Unless a response has just confirmed it, it is looked up again now and then.
        """
        if self._pid != os.getpid():  # a forked process has no connection yet
            self._adopt(self._look_up())
        elif not self._is_current and time.perf_counter() > self._looked_up_at_s + LOOK_UP_EVERY_S:
            self._look_up().add_done_callback(self._adopt)
        self._is_current = False
        return self._model

    def _look_up(self) -> Future[ServedModel]:
        self._looked_up_at_s = time.perf_counter()
        self._pid = os.getpid()
        return _get_submitter(self._pid).ask_in_thread(self._hash)

    def _adopt(self, found: Future[ServedModel]) -> None:
        """Take the result of a look-up.

        A device that has not answered probably still has the model.
        """
        error = found.exception()
        if error is None:
            self._model = found.result()
        elif isinstance(error, UnknownModel):
            self._model = None


def _send(
    model: ServedModel, names: list[str], feed: dict[str, np.ndarray], patience_s: float
) -> InferenceResponse:
    # If every decision misses the SLO, the policy cannot tell a slow one from a much slower one.
    patient = replace(model, deadline_s=max(model.deadline_s, patience_s))
    request = prepare_request(feed, {"exact": True, "outputs": names}, patient, time.perf_counter())
    submitter = _get_submitter(os.getpid())
    reply = submitter.send(request, PACKED)
    try:
        return request.read(reply.result(None if model.emulated else patience_s + 1))
    finally:
        submitter.cancel(reply)


@cache
def _get_submitter(pid: int) -> Submitter:
    """The connection that the sessions of a process share. A forked process gets its own."""
    return Submitter("", None)
