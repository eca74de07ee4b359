"""The settings that name an execution provider of ONNX Runtime, or an inference server.

`cuda` is a provider, and `cuda:1` and `openvino:GPU` also name the device. This module does not
import ONNX Runtime, because commands check scenarios without it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from drlctl.runtime.errors import InvalidConfig, describe_unknown_name

CPU = "cpu"
BACKEND = "backend"
MODELS_PATH = "/v2/models/"
MAX_BACKEND_WORKERS = 32
"""The most concurrent requests of a node to a backend, unless its tier sets `cores`."""


class BackendConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The inference servers that compute for a node (runtime/inference/backend.py)."""

    urls: dict[str, str] = {}
    """Model -> the URL of a server, or of one of its models. "" stands for all other models."""
    token_file: str = ""
    ca_file: str = ""
    quarantine_dir: str = ""
    """The folder in which a node records the models that a server has computed wrongly.

    If it is empty, the node forgets them when it ends.
    """

    def find_url(self, model: str) -> str:
        """The URL of a model on its server; empty if it has none."""
        url = self.urls.get(model, self.urls.get("", "")).rstrip("/")
        if not url or MODELS_PATH in url:
            return url
        return f"{url}{MODELS_PATH}{model}"


class Provider(NamedTuple):
    """An execution provider of ONNX Runtime."""

    full_name: str
    package: str
    """The package on PyPI that contains it."""
    device_option: str = ""
    """The provider's option that selects a device; empty: it has none."""
    devices: tuple[str, ...] = ("",)
    """Devices to measure if the configuration names no provider. "" is the default device."""
    exact_options: tuple[tuple[str, str], ...] = ()
    """Options that prevent computing float32 with fewer bits.

    Source: the provider's page in ONNX Runtime's documentation.
    """
    partner: str = ""
    """The provider for the same device that computes what this one cannot; empty: none."""
    plugin: str = ""
    """The module that adds it to the usual ONNX Runtime; empty if its package replaces that."""


PROVIDERS = {
    "tensorrt": Provider(
        "TensorrtExecutionProvider", "onnxruntime-gpu", "device_id", devices=(), partner="cuda"
    ),
    "cuda": Provider(
        "CUDAExecutionProvider", "onnxruntime-gpu", "device_id", exact_options=(("use_tf32", "0"),)
    ),
    "openvino": Provider(
        "OpenVINOExecutionProvider",
        "onnxruntime-ep-openvino",
        "ov_device",
        devices=("GPU", "NPU", "CPU"),
        exact_options=(("EXECUTION_MODE_HINT", "ACCURACY"),),
        plugin="onnxruntime_ep_openvino",
    ),
    "coreml": Provider("CoreMLExecutionProvider", "onnxruntime", "MLComputeUnits"),
    "directml": Provider("DmlExecutionProvider", "onnxruntime-directml", "device_id"),
    CPU: Provider("CPUExecutionProvider", "onnxruntime", devices=()),
}
"""TensorRT is used only if it is named, because it compiles every segment, which may take minutes.
"""


def split_name(name: str) -> tuple[str, str]:
    """(provider, device): `cuda:1` -> ("cuda", "1"), `cuda` -> ("cuda", "")."""
    provider, _, device = name.partition(":")
    return provider, device


def find_partner(name: str) -> str:
    """A provider's partner on the same device, if any: `tensorrt:1` -> `cuda:1`."""
    provider, _ = split_name(name)
    partner = PROVIDERS[provider].partner
    return partner and partner + name.removeprefix(provider)


def append_fallbacks(names: Sequence[str]) -> tuple[str, ...]:
    """The names, then their partners, and the CPU as the last.

    Raises InvalidConfig for unknown or repeated names, and for names after the CPU.
    """
    for name in names:
        provider, device = split_name(name)
        if provider not in PROVIDERS:
            raise InvalidConfig(describe_unknown_name("execution provider", provider, PROVIDERS))
        if device and not PROVIDERS[provider].device_option:
            raise InvalidConfig(f"expected {provider!r}, which has one device only, got {name!r}")

    if len(set(names)) != len(names):
        raise InvalidConfig(f"expected different execution providers, got {', '.join(names)}")
    if CPU in names[:-1]:
        raise InvalidConfig(
            f"{CPU} must be the last execution provider, because the next one is used only if it"
            f" fails; got {', '.join(names)}"
        )
    accelerators = [name for name in names if name != CPU]
    partners = filter(None, map(find_partner, accelerators))
    return tuple(dict.fromkeys((*accelerators, *partners, CPU)))
