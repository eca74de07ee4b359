"""A drop-in replacement for ONNX Runtime's session, whose calls become requests to the device of this host.

The device's policy places each request.  But even the way to the device takes time, and the application may compute faster than the device
expects.  So a session keeps a balance of the time that its requests have saved.  While that is negative, calls run in the application's
process, and each earns a little credit for the next try.
"""

from __future__ import annotations

import logging
import os
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
from msgspec.structs import replace

from drlctl.client.answers import Answer
from drlctl.client.submitter import ServedModel, Submitter, prepare_request
from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.transport.codecs import PACKED

log = logging.getLogger(__name__)
_warn_once = cache(log.warning)

EXPLORATION = 0.02
"""The share of the local compute time that a session may lose by trying the site."""
WARM_UP_S = 0.02
"""A session first computes this long itself, to measure its own speed."""
PATIENCE = 2.0
"""A request is cancelled after this multiple of the local time, plus a second.  The balance is limited to the same multiple."""
LOOK_UP_EVERY_S = 10.0
"""How soon a session notices a new site or release."""


class InferenceSession(onnxruntime.InferenceSession):  # type: ignore[misc]  # ONNX Runtime has no types
    """`onnxruntime.InferenceSession` with the same arguments and methods, whose `run` is offloaded if a site serves the same file.

    Responses are exact.  A call runs in this process if the site is missing, fails or saves no time, and if it has `run_options`.
    `computed_on` says where the latest call ran: `application`, or tiers such as `edge`.
    """

    computed_on = "application"
    _hash = ""
    _needs_advice = False
    _model: ServedModel | None = None
    _is_current = False
    """Whether the latest response has confirmed the version and SLO of `_model`, which saves looking it up."""
    _balance_s = -EXPLORATION * WARM_UP_S
    _local_s_per_value = 0.0

    def __init__(self, path_or_bytes: str | bytes | os.PathLike[str], *args: Any, **kwargs: Any) -> None:
        super().__init__(path_or_bytes, *args, **kwargs)
        if sys._getframe(1).f_globals.get("__name__", "").startswith("drlctl."):  # drlctl's own sessions, after `patch_onnxruntime`
            return
        self._hash = hash_source(self._model_bytes or Path(self._model_path))
        if self._hash:
            self._adopt(self._look_up())
        self._needs_advice = self._model is None

    def run(self, output_names: Sequence[str] | None, input_feed: Mapping[str, Any], run_options: Any = None) -> Any:
        """Compute the named outputs, or all.  Only ONNX Runtime's own errors are raised."""
        size = max(1, sum(value.size for value in input_feed.values() if isinstance(value, np.ndarray)))
        if self._hash and self._balance_s >= 0 and run_options is None:
            names = output_names or [output.name for output in self.get_outputs()]
            if answer := self._offload(names, input_feed, size * self._local_s_per_value):
                self.computed_on = answer.computed_on
                return [answer.tensors[name].copy() for name in names]  # received tensors are read-only
        began_at_s = time.perf_counter()
        outputs = super().run(output_names, input_feed, run_options)
        took_s = time.perf_counter() - began_at_s
        self._local_s_per_value = took_s / size
        self._balance_s = min(0.0, self._balance_s + EXPLORATION * took_s)
        self.computed_on = "application"
        if self._needs_advice:
            self._needs_advice = False
            try:
                self._advise(input_feed)
            except (OSError, TypeError, ValueError) as exc:  # NumPy cannot save every input
                log.warning("drlctl: cannot save the input in DRLCTL_CAPTURE, which needs a writable folder and numeric arrays: %s", exc)
        return outputs

    def _advise(self, feed: Mapping[str, Any]) -> None:
        """Say how to offload the model.  A site cannot guess the inputs of every model, so the user may have one call's saved."""
        path = Path(self._model_path or f"model-{self._hash[-8:]}.onnx")
        if not self._hash:
            advice = "keep its weights in its own folder, and load it by its path"
        elif folder := os.environ.get("DRLCTL_CAPTURE"):
            os.makedirs(folder, exist_ok=True)
            example = Path(folder, f"{path.stem}-{self._hash[-8:]}.npz")
            arrays: dict[str, Any] = {name: [value] for name, value in feed.items()}
            np.savez(example, **arrays)
            if self._model_bytes:
                path = folder / path
                path.write_bytes(self._model_bytes)
            advice = f"run `drlctl models add {shlex.join([str(path), '--example', str(example)])}`, and release it"
        else:
            advice = f"run `drlctl release {shlex.quote(str(path))}` on your site; for variable shapes, rerun with DRLCTL_CAPTURE=FOLDER"
        _warn_once(f"drlctl: no site serves {path.name} here, so it runs locally. To offload it, {advice}.")

    def _offload(self, names: Sequence[str], feed: Mapping[str, Any], local_s: float) -> Answer | None:
        """The site's response, or None.  `local_s`: the expected time of the call in this process."""
        began_at_s = time.perf_counter()
        if not self._is_current and began_at_s > self._looked_up_at_s + LOOK_UP_EVERY_S:
            self._look_up().add_done_callback(self._adopt)
        self._is_current = False
        submitter = _get_submitter(os.getpid())
        model = self._model
        if not (model and submitter.is_connected and self._can_serve(model, names, feed)):
            return None
        # If every decision misses the SLO, the policy cannot tell a slow one from a much slower one.
        patient = replace(model, deadline_s=max(model.deadline_s, PATIENCE * local_s))
        try:
            request = prepare_request(feed, {"exact": True}, patient, began_at_s)
            reply = submitter.send(request, PACKED)
            try:
                answer = request.read(reply.result(None if model.emulated else PATIENCE * local_s + 1))
            finally:
                submitter.cancel(reply)
        except (DrlctlError, TimeoutError) as exc:
            log.info("%s is computed locally after %r", model.manifest.model, exc)
            self._balance_s -= time.perf_counter() - began_at_s
            return None
        self._is_current = not answer.outcome.next_version and answer.outcome.next_deadline_s in (0, model.deadline_s)
        if answer.computed_on == "device":  # the same processor cannot have saved time
            local_s = min(local_s, answer.outcome.breakdown.compute_s[0])
        elif model.emulated:  # the application is not slowed down like the emulated device, so their times cannot be compared
            return answer
        self._balance_s = min(PATIENCE * local_s, self._balance_s + local_s - (time.perf_counter() - began_at_s))
        return answer

    def _can_serve(self, model: ServedModel, names: Sequence[str], feed: Mapping[str, Any]) -> bool:
        """Whether a call has only numeric tensors that need no conversion.  ONNX Runtime handles or refuses all others."""
        numeric = {output.name for output in self.get_outputs() if output.type.startswith("tensor") and "string" not in output.type}
        inputs = model.manifest.own_inputs
        return (
            set(names) <= numeric.intersection(model.manifest.output_names)
            and len(feed) == len(inputs)
            and all(
                isinstance(value := feed.get(own.name), np.ndarray) and value.dtype.name == own.dtype and own.allows(value.shape)
                for own in inputs
            )
        )

    def _look_up(self) -> Future[ServedModel]:
        self._looked_up_at_s = time.perf_counter()
        return _get_submitter(os.getpid()).ask_in_thread(self._hash)

    def _adopt(self, found: Future[ServedModel]) -> None:
        self._model = None if found.exception() else found.result()


def patch_onnxruntime() -> None:
    """Make every ONNX Runtime session that this process creates from now on a `drlctl.InferenceSession`.

    This is for libraries that create their sessions internally.  They may have been imported already.
    """
    for module in list(sys.modules.values()):
        names = getattr(module, "__dict__", {})  # `getattr` of the name itself would make lazy modules import things
        if names.get("InferenceSession") is InferenceSession.__base__:
            names["InferenceSession"] = InferenceSession


@cache
def _get_submitter(pid: int) -> Submitter:
    """The connection that the sessions of a process share.  A forked process gets its own."""
    return Submitter("", None)
