"""Tests that every execution provider of this installation of ONNX Runtime must pass.

`make providers` runs them with OpenVINO. The usual package has no provider but the CPU.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import onnxruntime as ort
import pytest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.accelerators import has_provider
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.providers import CPU, PROVIDERS
from drlctl.runtime.messages import Decision
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_for_all_tiers, wait_until

HERE = [name for name in PROVIDERS if name != CPU and has_provider(name)]
pytestmark = pytest.mark.skipif(
    not HERE, reason="this installation of ONNX Runtime has no execution provider but the CPU"
)

SEGMENTS = [(0, 3, None), (3, 7, 2), (0, 7, 2), (5, 5, 1)]


@pytest.fixture(params=HERE)
def provider(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def reference(digits_model: Path) -> Engine:
    return Engine(digits_model)


@pytest.fixture(scope="module")
def images(digits_model: Path) -> np.ndarray:
    return load_examples(digits_model, "test").images[:4]


@pytest.fixture
def fail(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Makes all later runs of a provider's sessions fail. For "all", those of the CPU fail too."""
    run = ort.InferenceSession.run

    def start(failing: str) -> None:
        def broken(session: ort.InferenceSession, *arguments: Any) -> Any:
            if failing == "all" or session.get_providers()[0] == PROVIDERS[failing].full_name:
                raise RuntimeError("the device was lost")
            return run(session, *arguments)

        monkeypatch.setattr(ort.InferenceSession, "run", broken)

    return start


def assert_nearly_equal(found: list[np.ndarray], wanted: list[np.ndarray]) -> None:
    """Check that tensors have the same types, and the same values up to rounding."""
    for got, expected in zip(found, wanted, strict=True):
        assert got.dtype == expected.dtype
        atol = 1e-2 if expected.dtype.kind == "f" else 1
        np.testing.assert_allclose(got, expected, rtol=1e-2, atol=atol)


@pytest.mark.parametrize("variant", ["fp32", "int8"])
def test_results_are_those_of_the_cpu(
    provider: str, variant: str, digits_model: Path, reference: Engine, images: np.ndarray
) -> None:
    """Every kind of segment gives the CPU's results, alone and in batches."""
    engine = Engine(digits_model, providers=(provider,))
    for start, stop, exit in SEGMENTS:
        rows = [
            reference.run(variant, 0, start, None, [image]) if start else [image]
            for image in images
        ]
        batch = engine.run_batch(variant, start, stop, exit, rows)
        for row, in_batch in zip(rows, batch, strict=True):
            wanted = reference.run(variant, start, stop, exit, row)
            assert_nearly_equal(engine.run(variant, start, stop, exit, row), wanted)
            assert_nearly_equal(in_batch, wanted)
    assert engine.list_providers() == {variant: (provider,)}


def test_a_provider_that_fails_is_replaced(
    *,
    provider: str,
    digits_model: Path,
    reference: Engine,
    images: np.ndarray,
    fail: Callable[[str], None],
    caplog: pytest.LogCaptureFixture,
) -> None:
    """If a provider fails while several threads use it, all of them get their results from the CPU,
    also without the model's files.
    """
    engine, image = Engine(digits_model, providers=(provider,)), images[0]
    engine.load("fp32", 0, 7, 2)
    (wanted,) = reference.run("fp32", 0, 7, 2, [image])
    fail(provider)
    found: list[np.ndarray] = []
    threads = [
        threading.Thread(target=lambda: found.extend(engine.run("fp32", 0, 7, 2, [image])))
        for _ in range(4)
    ]
    with caplog.at_level(logging.WARNING):
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)

    assert len(found) == len(threads)
    for logits in found:
        np.testing.assert_array_equal(logits, wanted)

    assert engine.list_providers() == {"fp32": (CPU,)}
    (record,) = caplog.records
    assert f"{provider} failed, cpu replaces it: the device was lost" in record.getMessage()


def test_a_provider_that_works_again_returns(
    provider: str,
    digits_model: Path,
    images: np.ndarray,
    fail: Callable[[str], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    engine = Engine(digits_model, providers=(provider,))
    engine.load("fp32", 0, 7, 2)
    for _ in range(2):
        fail(provider)
        engine.run("fp32", 0, 7, 2, [images[0]])
        engine.check()
        assert engine.fallback == f"cpu computes in place of {provider}: the device was lost"
        monkeypatch.undo()
        engine.check()
        assert (engine.fallback, engine.list_providers()) == ("", {"fp32": (provider,)})


def test_an_uncut_request_to_a_large_model_is_one_run(
    provider: str, digits_model: Path, images: np.ndarray, monkeypatch: pytest.MonkeyPatch
) -> None:
    for limit in ("SMALL_WEIGHTS_BYTES", "LARGE_WEIGHTS_BYTES"):
        monkeypatch.setattr(f"drlctl.runtime.artifacts.manifest.{limit}", 0)
    for name, num_runs in ((provider, 1), (CPU, 7)):
        engine = Engine(digits_model, providers=(name,))
        engine.load("fp32", 0, 7, 2)
        with mock.patch.object(
            ort.InferenceSession, "run", autospec=True, side_effect=ort.InferenceSession.run
        ) as run:
            engine.run("fp32", 0, 7, 2, [images[0]])
        assert run.call_count == num_runs


def test_inputs_that_fail_everywhere_replace_nothing(
    provider: str, digits_model: Path, images: np.ndarray, fail: Callable[[str], None]
) -> None:
    """An input that the CPU cannot compute either is no reason to leave the provider."""
    engine = Engine(digits_model, providers=(provider,))
    with pytest.raises(InvalidTensor):
        engine.run("fp32", 0, 7, 2, [images[0].astype(np.float32)])
    engine.load("fp32", 0, 7, 2)
    fail("all")
    with pytest.raises(RuntimeError, match="device was lost"):
        engine.run("fp32", 0, 7, 2, [images[0]])
    assert engine.list_providers() == {"fp32": (provider,)}


def test_the_fastest_is_found_by_measurement(digits_model: Path, images: np.ndarray) -> None:
    """Without an order, some provider of this host computes the right response."""
    engine = Engine(digits_model, providers=())
    assert (
        engine.run("fp32", 0, 7, 2, [images[0]])[0].argmax()
        == Engine(digits_model).run("fp32", 0, 7, 2, [images[0]])[0].argmax()
    )
    ((name,),) = engine.list_providers().values()
    assert name.partition(":")[0] in {*HERE, CPU}


@pytest.mark.live
def test_nodes_report_their_providers(
    provider: str, digits_model: Path, reference: Engine, images: np.ndarray
) -> None:
    """An edge computes with the first provider that works, and its status names that one."""
    absent = next(name for name in PROVIDERS if name not in {*HERE, CPU})
    # Long, for busy hosts.
    topology = Topology(edge=TierConfig(providers=(absent, provider)), peer_timeout_s=30.0)
    decision = Decision(model="digits-cnn", variant="fp32", cuts=(0, 7), exit=2)
    with (
        launch_nodes(topology, digits_model, preload=False) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as device,
        Session(context, nodes.edge_address) as edge,
    ):
        wait_for_all_tiers(device)
        outcome = device.infer("digits-cnn", images[0], 30.0, decision)
        assert outcome.status == "ok", outcome.message
        assert outcome.prediction == int(reference.run("fp32", 0, 7, 2, [images[0]])[0].argmax())
        wait_until(lambda: bool(edge.status().providers), "a report about execution providers")
        assert edge.status().providers == {"digits-cnn/fp32": (provider,)}
