"""A drop-in replacement for ONNX Runtime's session, whose calls go to an Offloader.

`patch_onnxruntime` gives these methods to ONNX Runtime's own class. That reaches every alias,
subclass and existing session, so the methods use `_get_plain` in place of `super()`.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, partial
from typing import Any

import onnxruntime

from drlctl.client.onnx.offloader import APPLICATION, LocalCall, Offloader
from drlctl.client.onnx.values import copy_to_ort_value

_PlainSession = onnxruntime.InferenceSession
_PATCHED_METHODS = (
    "__init__",
    "run",
    "run_with_ort_values",
    "run_async",
    "run_with_iobinding",
    "run_with_ortvaluevector",
)
_OFFLOADER = "_drlctl_offloader"
_NUMERIC_TENSOR = re.compile(r"tensor\((bool|float|float16|double|u?int(8|16|32|64))\)")
_replaced: dict[str, Callable[..., Any]] = {}
"""ONNX Runtime's own methods, once they are patched."""


# ONNX Runtime has no types.
class InferenceSession(onnxruntime.InferenceSession):  # type: ignore[misc]
    """`onnxruntime.InferenceSession` with the same arguments and methods, whose calls are offloaded
    if a site serves the same file.

    Responses are exact, and the first is verified against the session's own result. A call runs in
    this process if the site is missing, fails or saves no time, or if options could change its
    result. The log says once why. `computed_on` says where the latest call ran: `application`, or
    tiers such as `edge`.
    """

    computed_on = APPLICATION

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        _get_plain("__init__")(self, *args, **kwargs)
        # Some libraries load another model into the same object.
        self.__dict__.pop(_OFFLOADER, None)
        _find_offloader(self, is_new=True)  # now, because the file may be a temporary one

    def run(
        self,
        output_names: Sequence[str] | None,
        input_feed: Mapping[str, Any],
        run_options: Any = None,
    ) -> Any:
        """Compute the named outputs, or all. Only ONNX Runtime's own errors are raised."""
        compute = partial(_get_plain("run"), self, output_names, input_feed, run_options)
        offloader = _find_offloader(self)
        if offloader is None:
            return compute()
        outputs, self.computed_on = offloader.run(
            self, output_names, input_feed, run_options, LocalCall(compute)
        )
        return outputs

    def run_with_ort_values(
        self,
        output_names: Sequence[str] | None,
        input_dict_ort_values: Mapping[str, Any],
        run_options: Any = None,
    ) -> Any:
        """Like `run`, with OrtValues as inputs and outputs."""
        offloader = _find_offloader(self)
        if offloader is None or not all(
            _NUMERIC_TENSOR.fullmatch(each.type) for each in self._outputs_meta
        ):
            _stay_local(self, offloader, "it asks for OrtValues that NumPy cannot fill")
            return _get_plain("run_with_ort_values")(
                self, output_names, input_dict_ort_values, run_options
            )
        outputs = InferenceSession.run(self, output_names, input_dict_ort_values, run_options)
        return list(map(copy_to_ort_value, outputs))

    def run_async(
        self,
        output_names: Sequence[str] | None,
        input_feed: Mapping[str, Any],
        callback: Callable[[list[Any], Any, str], None],
        user_data: Any,
        run_options: Any = None,
    ) -> None:
        """Like `run`, in another thread.

        `callback` gets the outputs, `user_data`, and the text of an error.
        """
        _find_offloader(self)
        self._validate_input(list(input_feed))
        feed = dict(input_feed)

        def run_and_report() -> None:
            try:
                outputs = InferenceSession.run(self, output_names, feed, run_options)
            # The errors of ONNX Runtime have no common base.
            except Exception as exc:  # noqa: BLE001
                callback([], user_data, str(exc))
            else:
                callback(outputs, user_data, "")

        running = _get_executor(os.getpid()).submit(run_and_report)
        running.add_done_callback(Future.result)  # this logs an error of the callback

    def run_with_iobinding(self, *args: Any, **kwargs: Any) -> Any:
        """Compute in this process, because a binding refers to its memory."""
        _stay_local(self, _find_offloader(self), "it uses an I/O binding; `run` would be offloaded")
        return _get_plain("run_with_iobinding")(self, *args, **kwargs)

    def run_with_ortvaluevector(self, *args: Any, **kwargs: Any) -> Any:
        """Compute in this process, because the vectors refer to its memory."""
        _stay_local(
            self, _find_offloader(self), "it uses OrtValueVectors; `run` would be offloaded"
        )
        return _get_plain("run_with_ortvaluevector")(self, *args, **kwargs)


def patch_onnxruntime() -> None:
    """Make every ONNX Runtime session of this process behave like a `drlctl.InferenceSession`.

    This is for libraries that create their sessions internally. They may have done so already.
    """
    for name in _PATCHED_METHODS:
        _replaced.setdefault(name, getattr(_PlainSession, name))
        setattr(_PlainSession, name, vars(InferenceSession)[name])
    _PlainSession.computed_on = APPLICATION


def _get_plain(name: str) -> Any:
    return _replaced.get(name) or getattr(_PlainSession, name)


def _find_offloader(session: InferenceSession, *, is_new: bool = False) -> Offloader | None:
    """The offloader of a session, which its first method call adds.

    The result is None for drlctl's own sessions.
    """
    if _OFFLOADER not in session.__dict__:
        caller = sys._getframe(2).f_globals.get("__name__", "")
        is_internal = caller.startswith(("drlctl.", "onnxruntime.quantization."))
        session.__dict__[_OFFLOADER] = None if is_internal else Offloader(session, is_new=is_new)
    return session.__dict__[_OFFLOADER]


def _stay_local(session: InferenceSession, offloader: Offloader | None, reason: str) -> None:
    session.computed_on = APPLICATION
    if offloader is not None:
        offloader.explain(reason)


@cache
def _get_executor(pid: int) -> ThreadPoolExecutor:
    """The threads for `run_async`. A forked process gets its own."""
    return ThreadPoolExecutor(thread_name_prefix="drlctl session")
