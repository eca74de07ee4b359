"""Starts ONNX Runtime's execution providers other than the CPU, and tells why one does not start.

A package lists its providers whether or not their device, driver and libraries are there. Only a
session shows that, so `find_start_error` runs a tiny graph.
"""

from __future__ import annotations

import io
import json
import logging
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stdout
from functools import cache
from importlib import import_module
from importlib.util import find_spec

import numpy as np
import onnxruntime as ort

from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.inference.providers import PROVIDERS, find_partner, split_name

log = logging.getLogger(__name__)

WARNING, FATAL = 2, 4
"""Severities of ONNX Runtime's log messages."""
PROBE = bytes.fromhex(
    "08083a750a110a01780a01771201792204436f6e763a00120570726f62652a1f080108010802080210012210"
    "0000803f0000803f0000803f0000803f4201775a1b0a017812160a14080112100a0208010a0208010a020802"
    "0a020802621b0a017912160a14080112100a0208010a0208010a0208010a02080142040a001011"
)
"""An ONNX file that sums x[1, 1, 2, 2] with a convolution, for which CUDA needs cuDNN too."""
CUDA_REASON = re.compile(r"\b(?:CUDA|CUDNN|CUBLAS) failure \w+: [^;]*[^; ]")
"""The part of an error that says what has happened. Source: cuda_call.cc in ONNX Runtime."""
NO_MEMORY = re.compile(
    "Available memory of|Failed to allocate|bad_alloc|out of memory|ALLOC_FAILED"
)
"""ONNX Runtime reports a failed allocation only in the text of an error."""
SOURCE_LINE = re.compile(r"^\S+\.cc:\d+ [^(]*\([^)]*\) ")
"""The file and function with which ONNX Runtime's other errors begin."""


class MissingProvider(SystemFailure):
    """An execution provider that no graph can use in this process."""


def has_provider(provider: str) -> bool:
    """Whether this installation of ONNX Runtime contains a provider, such as `cuda:1`."""
    name, _ = split_name(provider)
    _register_plugin(name)
    return PROVIDERS[name].full_name in ort.get_available_providers()


@cache
def _register_plugin(name: str) -> None:
    """Load a provider's plugin, if it is installed. It is listed only if it finds a device."""
    plugin = PROVIDERS[name].plugin
    if plugin and find_spec(plugin):
        ort.register_execution_provider_library(name, import_module(plugin).get_library_path())


def list_accelerators() -> list[tuple[str, str]]:
    """The names and devices of the installed providers that a node tries unless it is given any."""
    return [
        (name, device)
        for name, kind in PROVIDERS.items()
        if has_provider(name)
        for device in kind.devices
    ]


def try_accelerators() -> dict[str, str]:
    """Each provider of `list_accelerators` -> why it cannot start; empty if it can.

    Few hosts have all devices of a provider. So if one of them starts, the others are left out.
    """
    found: dict[str, str] = {}
    for name in dict(list_accelerators()):
        providers = [f"{name}:{device}" if device else name for device in PROVIDERS[name].devices]
        with silence_errors() if len(providers) > 1 else nullcontext():
            errors = {provider: find_start_error(provider) for provider in providers}
        found |= {provider: "" for provider in providers if not errors[provider]} or errors
    return found


def find_start_error(provider: str) -> str:
    """Why a provider cannot compute even a tiny graph in this process; empty if it can."""
    try:
        session = create_session(PROBE, ort.SessionOptions(), provider, {})
        session.run(None, {"x": np.ones((1, 1, 2, 2), np.float32)})
    except MissingProvider as exc:
        return str(exc)
    except Exception as exc:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
        return f"it cannot start: {shorten_error(exc)}"
    return ""


def needs_new_process(start_error: str) -> bool:
    """Whether a result of `find_start_error` may last as long as the process.

    Full memory does not, and a new process would have no more of it.
    """
    return bool(start_error) and not NO_MEMORY.search(start_error)


def shorten_error(error: Exception) -> str:
    """The text of an error on one line, without the C++ declarations around its reason."""
    text = " ".join(str(error).split())
    reason = CUDA_REASON.search(text)
    return reason[0] if reason else SOURCE_LINE.sub("", text)


def create_session(
    model: bytes, options: ort.SessionOptions, provider: str, settings: Mapping[str, str]
) -> ort.InferenceSession:
    """A session on an accelerator, which computes with as many bits as the model's file has.

    `settings` are further options of the provider. Raises MissingProvider, and the errors of ONNX
    Runtime.
    """
    name, _ = split_name(provider)
    kind = PROVIDERS[name]
    if not has_provider(provider):
        if kind.plugin:
            fix = "which needs a device of its maker"
        else:
            fix = "uninstall other onnxruntime packages"
        raise MissingProvider(
            f"this installation of ONNX Runtime does not have it; install {kind.package}, {fix},"
            " and restart the node"
        )
    if name == "openvino":
        _add_openvino(options, provider, settings)
        return ort.InferenceSession(model, options, enable_fallback=0)

    library_error = _load_cuda() if name in ("cuda", "tensorrt") else ""

    providers = [_configure(provider, settings)]
    if partner := find_partner(provider):
        providers.append(_configure(partner, {}))
    session = ort.InferenceSession(model, options, providers=providers, enable_fallback=0)

    # ONNX Runtime only logs that a provider has not started, and takes the next one.
    if kind.full_name not in session.get_providers():
        reason = library_error or "its device, driver or a library is missing"
        raise MissingProvider(f"it cannot start: {reason}")
    return session


def _add_openvino(options: ort.SessionOptions, provider: str, settings: Mapping[str, str]) -> None:
    """Let a session use OpenVINO's first device of the named kind. Raises MissingProvider."""
    name, wanted = split_name(provider)
    kind = PROVIDERS[name]
    devices = {
        device.ep_metadata[kind.device_option]: device
        for device in ort.get_ep_devices()
        if device.ep_name == kind.full_name
    }
    # Several GPUs are called GPU.0, GPU.1 and so on.
    label = next((label for label in devices if label.startswith(wanted)), None)
    if label is None:
        raise MissingProvider(f"it cannot start: it finds only {', '.join(devices)}")

    properties = {label.partition(".")[0]: {**dict(kind.exact_options), **settings}}
    options.add_provider_for_devices([devices[label]], {"load_config": json.dumps(properties)})


def _configure(provider: str, settings: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """A provider's full name and options, as ONNX Runtime takes them."""
    name, device = split_name(provider)
    kind = PROVIDERS[name]
    chosen = {kind.device_option: device} if device else {}
    return kind.full_name, {**chosen, **dict(kind.exact_options), **settings}


@cache
def _load_cuda() -> str:
    """Load the CUDA libraries from Python packages, which ONNX Runtime does not find by itself.

    Returns the error of the first one that is missing, if any.
    """
    # TensorRT has no option against TF32, and reads this variable only once.
    os.environ["NVIDIA_TF32_OVERRIDE"] = "0"

    with redirect_stdout(io.StringIO()) as printed:
        ort.preload_dlls()
    lines = printed.getvalue().splitlines()
    for line in lines:
        log.debug("%s", line)
    return next((line for line in lines if line.startswith("Failed to load")), "")


@contextmanager
def silence_errors() -> Iterator[None]:
    """Suppress the errors that ONNX Runtime prints for a provider that does not start."""
    ort.set_default_logger_severity(FATAL)
    try:
        yield
    finally:
        ort.set_default_logger_severity(WARNING)
