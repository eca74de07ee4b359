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
    """An `onnxruntime.InferenceSession` whose calls are offloaded if a site serves the same file.

    It has the same arguments and methods. Responses are exact, and the first is verified against
    the session's own result. A call runs in this process if the site is missing, fails or saves no
    time, or if options could change its result. The log gives each reason once.

    Args:
        *args: The arguments of `onnxruntime.InferenceSession`, beginning with the model.
        **kwargs: Its keyword arguments.

    Attributes:
        computed_on: Where the latest call ran: `application`, or tiers such as `edge`.

    Example:
        >>> import numpy as np
        >>> session = drlctl.InferenceSession("classifier.onnx")
        >>> outputs = session.run(None, {"image": np.zeros((1, 3, 32, 32), np.float32)})
        >>> session.computed_on  # the first call always runs in this process
        'application'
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
        """Compute the model's outputs, on the site or in this process.

        It raises only ONNX Runtime's own errors.

        Args:
            output_names: The outputs to compute, or None for all.
            input_feed: The inputs by name.
            run_options: An `onnxruntime.RunOptions`, or None.

        Returns:
            A list of the outputs.

        Example:
            >>> import numpy as np
            >>> session = drlctl.InferenceSession("classifier.onnx")
            >>> (scores,) = session.run(["scores"], {"image": np.zeros((1, 3, 32, 32), np.float32)})
            >>> scores.shape
            (1, 3)
        """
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
        """Like `run`, with OrtValues as inputs and outputs.

        Args:
            output_names: The outputs to compute, or None for all.
            input_dict_ort_values: The inputs by name.
            run_options: An `onnxruntime.RunOptions`, or None.

        Returns:
            A list with an OrtValue for each output.

        Example:
            >>> import numpy as np
            >>> from onnxruntime import OrtValue
            >>> session = drlctl.InferenceSession("classifier.onnx")
            >>> image = OrtValue.ortvalue_from_numpy(np.zeros((1, 3, 32, 32), np.float32))
            >>> (scores,) = session.run_with_ort_values(None, {"image": image})
            >>> scores.shape()
            [1, 3]
        """
        offloader = _find_offloader(self)
        if offloader is None or not _has_only_numeric_outputs(self):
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

        Args:
            output_names: The outputs to compute, or None for all.
            input_feed: The inputs by name.
            callback: Gets the outputs, `user_data`, and the text of an error. That text is empty
                if the call has succeeded.
            user_data: Any value, which is passed on to `callback`.
            run_options: An `onnxruntime.RunOptions`, or None.

        Example:
            >>> import queue
            >>> import numpy as np
            >>> def report(outputs, results, error):
            ...     results.put(error or outputs[0].shape)
            >>> session = drlctl.InferenceSession("classifier.onnx")
            >>> feed = {"image": np.zeros((1, 3, 32, 32), np.float32)}
            >>> results = queue.Queue()
            >>> session.run_async(None, feed, report, results)
            >>> results.get()
            (1, 3)
        """
        _find_offloader(self)  # here, because the other thread cannot see who the caller is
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
        """Compute in this process, because a binding refers to its memory.

        Args:
            *args: The arguments of ONNX Runtime's method.
            **kwargs: Its keyword arguments.

        Example:
            >>> import numpy as np
            >>> session = drlctl.InferenceSession("classifier.onnx")
            >>> image = np.zeros((1, 3, 32, 32), np.float32)
            >>> binding = session.io_binding()
            >>> binding.bind_cpu_input("image", image)
            >>> binding.bind_output("scores")
            >>> session.run_with_iobinding(binding)
            >>> session.computed_on
            'application'
        """
        offloader = _find_offloader(self)
        _stay_local(self, offloader, "it uses an I/O binding; `run` would be offloaded")
        return _get_plain("run_with_iobinding")(self, *args, **kwargs)

    def run_with_ortvaluevector(self, *args: Any, **kwargs: Any) -> Any:
        """Compute in this process, because the vectors refer to its memory.

        Args:
            *args: The arguments of ONNX Runtime's method.
            **kwargs: Its keyword arguments.
        """
        offloader = _find_offloader(self)
        _stay_local(self, offloader, "it uses OrtValueVectors; `run` would be offloaded")
        return _get_plain("run_with_ortvaluevector")(self, *args, **kwargs)


def patch_onnxruntime() -> None:
    """Make every ONNX Runtime session of this process behave like a `drlctl.InferenceSession`.

    This is for libraries that create their sessions internally. It also reaches the sessions that
    already exist.

    Example:
        >>> import onnxruntime
        >>> drlctl.patch_onnxruntime()
        >>> onnxruntime.InferenceSession("classifier.onnx").computed_on
        'application'
    """
    for name in _PATCHED_METHODS:
        _replaced.setdefault(name, getattr(_PlainSession, name))
        setattr(_PlainSession, name, vars(InferenceSession)[name])
    _PlainSession.computed_on = APPLICATION


def _get_plain(name: str) -> Any:
    """ONNX Runtime's own method of this name, whether or not its class is patched."""
    if name in _replaced:
        return _replaced[name]
    return getattr(_PlainSession, name)


def _has_only_numeric_outputs(session: InferenceSession) -> bool:
    return all(_NUMERIC_TENSOR.fullmatch(output.type) for output in session._outputs_meta)


def _find_offloader(session: InferenceSession, *, is_new: bool = False) -> Offloader | None:
    """The offloader of a session, which its first method call adds.

    The result is None for the sessions of drlctl itself and of ONNX Runtime's quantiser. They are
    recognised by the module that has called the method, so only a method may call this function.
    """
    if _OFFLOADER not in session.__dict__:
        caller = sys._getframe(2).f_globals.get("__name__", "")
        is_internal = caller.startswith(("drlctl.", "onnxruntime.quantization."))
        session.__dict__[_OFFLOADER] = None if is_internal else Offloader(session, is_new=is_new)
    return session.__dict__[_OFFLOADER]


def _stay_local(session: InferenceSession, offloader: Offloader | None, reason: str) -> None:
    """Note that a call runs in this process, and log the reason once."""
    session.computed_on = APPLICATION
    if offloader is not None:
        offloader.explain(reason)


@cache
def _get_executor(pid: int) -> ThreadPoolExecutor:
    """The threads for `run_async`. A forked process gets its own."""
    return ThreadPoolExecutor(thread_name_prefix="drlctl session")
