"""Tests of the choice of execution providers, with any build of ONNX Runtime."""

from __future__ import annotations

import logging
from pathlib import Path

import numpy as np
import pytest

from drlctl.envs.scenario import load_scenario
from drlctl.runtime.core.topology import TierConfig
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.accelerators import has_provider
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.providers import PROVIDERS, append_fallbacks

IMAGE = np.zeros((1, 1, 64, 64), dtype=np.uint8)
ABSENT = [name for name in PROVIDERS if not has_provider(name)]


def test_the_cpu_is_the_last() -> None:
    """The CPU is added to an order without it."""
    assert append_fallbacks(("cuda:1", "openvino:GPU")) == ("cuda:1", "openvino:GPU", "cpu")
    assert append_fallbacks(("cpu",)) == ("cpu",)


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (("tensorrt",), ("tensorrt", "cuda", "cpu")),
        (("tensorrt:1", "cpu"), ("tensorrt:1", "cuda:1", "cpu")),
        (("tensorrt", "openvino"), ("tensorrt", "openvino", "cuda", "cpu")),
        (("cuda", "tensorrt"), ("cuda", "tensorrt", "cpu")),
    ],
)
def test_cuda_comes_between_tensorrt_and_the_cpu(
    names: tuple[str, ...], expected: tuple[str, ...]
) -> None:
    assert append_fallbacks(names) == expected


@pytest.mark.parametrize(
    ("names", "words"),
    [
        (("cudda",), "did you mean 'cuda'"),
        (("cuda", "cuda"), "different"),
        (("cpu", "cuda"), "must be the last"),
        (("cpu:1",), "one device only"),
    ],
)
def test_impossible_orders_are_refused(names: tuple[str, ...], words: str) -> None:
    """The error names the mistake, also in a scenario."""
    with pytest.raises(InvalidConfig, match=words):
        TierConfig(providers=names)


def test_emulated_tiers_use_the_cpu_by_default() -> None:
    """Emulation multiplies times of the CPU."""
    assert TierConfig().provider_order == ()
    assert TierConfig(slowdown=2.0).provider_order == ("cpu",)
    assert TierConfig(slowdown=2.0, providers=("cuda",)).provider_order == ("cuda",)


def test_other_providers_need_another_profile(tmp_path: Path) -> None:
    """A scenario's digest depends on the providers that it names."""
    digests = set()
    for line in ("", 'providers = ["cuda"]', 'providers = ["cpu"]'):
        (tmp_path / "mine.toml").write_text(f'name = "mine"\n[topology.edge]\n{line}\n')
        digests.add(load_scenario(tmp_path / "mine.toml").hash_topology())
    assert len(digests) == 3


def test_absent_providers_give_way(digits_model: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Providers that this installation lacks are reported once, and the next one computes."""
    engine = Engine(digits_model, providers=ABSENT)
    with caplog.at_level(logging.WARNING):
        engine.load("fp32", 0, 3, None)
        engine.load("int8", 0, 3, None)
    assert engine.list_providers() == {"fp32": ("cpu",), "int8": ("cpu",)}
    assert len(caplog.records) == len(ABSENT) > 0
    for name, record in zip(ABSENT, caplog.records, strict=True):
        assert f"{name}: this installation" in record.getMessage()
        assert f"install {PROVIDERS[name].package}" in record.getMessage()
