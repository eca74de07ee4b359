"""Finds the options and process state that make ONNX Runtime's results differ from its file's.

ONNX Runtime cannot be asked whether options hold weights, adapters or custom operators, or whether
a seed was set. So importing drlctl wraps the functions that set them, only to note their calls.
What came before that import is unknown, and counts as if it changed the results.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any, Literal
from weakref import WeakKeyDictionary

WATCHED_METHODS = {
    "SessionOptions": (
        "add_initializer",
        "add_external_initializers",
        "add_external_initializers_from_files_in_memory",
        "register_custom_ops_library",
    ),
    "RunOptions": ("add_active_adapter",),
}
RESULT_CHANGING_ENTRIES = (
    "session.model_external_initializers_file_folder_path",
    "session.disable_quant_qdq",
    "session.x64quantprecision",
    "optimization.enable_gelu_approximation",
    "mlas.enable_gemm_fastmath_arm64_bfloat16",
)
"""Source: onnxruntime_session_options_config_keys.h. They are off if they are missing or "0"."""

Randomness = Literal["none", "unseeded", "seeded", "unknown"]

# In protobuf's encoding: a node's operator, and the name of an attribute. A device has no `onnx`
# package.
_RANDOM_OPERATOR = re.compile(rb'"[\x09-\x11](RandomNormal|RandomUniform|Multinomial|Bernoulli)')
_SEED_ATTRIBUTE = b"\n\x04seed"

_called: WeakKeyDictionary[object, str] = WeakKeyDictionary()
"""Options whose creation was seen -> a watched method that was called on them, or nothing."""
_seeds: set[int | None] = set()
"""The seeds that were set. None stands for any that may have been set unseen."""


def watch_options(onnxruntime: ModuleType, *, is_late: bool) -> None:
    """Note new options, and the calls of WATCHED_METHODS and of `set_seed`, from now on.

    `is_late`: whether the application has had ONNX Runtime before.
    """
    if is_late:
        _seeds.add(None)

    for class_name, names in WATCHED_METHODS.items():
        kind = getattr(onnxruntime, class_name)
        kind.__init__ = _watch_method(kind.__init__, "")
        for name in set(names).intersection(dir(kind)):  # older versions lack some
            setattr(kind, name, _watch_method(getattr(kind, name), f"{class_name}.{name}"))

    set_seed = onnxruntime.set_seed

    @wraps(set_seed)
    def note_seed(seed: int) -> None:
        set_seed(seed)
        _seeds.add(seed)

    vars(onnxruntime)["set_seed"] = note_seed


def _watch_method(method: Callable[..., object], label: str) -> Callable[..., object]:
    @wraps(method)
    def watched(options: object, *args: object, **kwargs: object) -> object:
        result = method(options, *args, **kwargs)
        _called[options] = label
        return result

    return watched


def find_watched_call(options: object) -> str:
    """What may have made session or run options change results; empty if nothing has."""
    if options is None:
        return ""
    unseen = f"{type(options).__name__} that were copied, or made before `import drlctl`,"
    return _called.get(options, unseen)


def find_changing_entry(options: Any) -> str:
    """A configuration entry of session options that changes results; empty if there is none."""
    for key in RESULT_CHANGING_ENTRIES:
        try:
            if options.get_session_config_entry(key) != "0":
                return key
        except RuntimeError:  # the key is not set
            continue
    return ""


def find_randomness(model: bytes) -> Randomness:
    """Whether a model draws random numbers, and whether this process can expect certain ones."""
    if not _RANDOM_OPERATOR.search(model):
        return "none"
    if _seeds - {None} or _SEED_ATTRIBUTE in model:
        return "seeded"
    return "unknown" if _seeds else "unseeded"
