"""Tests of a generator network on live nodes."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import Decision, Outcome, Submit, TensorSpec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.zoo import ZOO
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_for_all_tiers

pytestmark = [pytest.mark.timed, pytest.mark.long]

LATENT = np.random.default_rng(5).standard_normal((1, 8)).astype(np.float32)


@pytest.fixture(scope="module")
def generator(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Folder of a small generator with 8 inputs and a 16x16 image as output."""
    arguments = {"channels": 1, "size": 16, "latent": 8, "width": 0.25}
    taken = TensorSpec(shape=(1, 8), dtype="float32")
    spec = msgspec.structs.replace(
        ZOO["generator"], name="painter", arguments=arguments, input=taken, max_stages=3
    )
    return build_spec(spec, tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="module")
def session(generator: Path) -> Iterator[Session]:
    topology = Topology(telemetry_period_s=0.05, edge=TierConfig(cache=CacheConfig()))
    with (
        launch_nodes(topology, generator) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as session,
    ):
        wait_for_all_tiers(session)
        yield session


@pytest.fixture(scope="module")
def painted(generator: Path) -> np.ndarray:
    """The whole network's output for the latent vector, computed in this process."""
    engine = Engine(generator)
    (image,) = engine.run("fp32", 0, engine.manifest.num_stages, 0, [LATENT])
    assert image.shape == (1, 1, 16, 16)
    return image


@pytest.fixture(scope="module")
def end(generator: Path) -> int:
    """Number of stages."""
    return load_manifest(generator).num_stages


def whole(cuts: tuple[int, int]) -> Decision:
    return Decision(model="painter", variant="fp32", cuts=cuts, exit=0)


def test_it_is_built_without_data(generator: Path, painted: np.ndarray) -> None:
    """A generator is built without training and data, and its stages have reference times."""
    manifest = load_manifest(generator)
    info = manifest.variants["fp32"]
    assert (manifest.classes, info.accuracy, manifest.exit_ends) == ((), {}, (manifest.num_stages,))
    assert info.outputs == ((TensorSpec(shape=(1, 1, 16, 16), dtype="float32"),),)
    assert min(info.stage_reference_s) > 0
    assert set(load_examples(generator, "test").labels.tolist()) == {-1}
    assert np.abs(painted).max() <= 1


def test_the_image_comes_back_whole(session: Session, painted: np.ndarray, end: int) -> None:
    """At any cut, the client gets the image of the whole network."""
    assert end > 1
    for cuts in itertools.combinations_with_replacement(range(end + 1), 2):
        outcome, (image,) = session.infer_tensors("painter", [LATENT], 5.0, whole(cuts), fresh=True)
        assert (outcome.status, outcome.prediction, outcome.decision) == (
            "ok",
            None,
            whole(cuts),
        ), outcome.message
        assert image.dtype == painted.dtype
        np.testing.assert_allclose(image, painted, rtol=0, atol=1e-5)


def test_a_remembered_image_comes_back_too(session: Session, painted: np.ndarray, end: int) -> None:
    """The edge's cache returns the image, too."""
    for _ in range(2):
        outcome, (image,) = session.infer_tensors("painter", [LATENT], 5.0, whole((0, end)))
    assert outcome.reused == "cache-exact"
    np.testing.assert_allclose(image, painted, rtol=0, atol=1e-5)


def test_only_whoever_asks_is_sent_the_image(session: Session, end: int) -> None:
    """The image is sent only if the client asks for it, and failed requests have none."""
    outcome, outputs = session.infer_tensors("painter", [LATENT[:, :4]], 5.0, whole((end, end)))
    assert (outcome.status, outputs) == ("bad_input", [])
    session.send(
        Submit(request_id=7, model="painter", deadline_s=5.0, decision=whole((end, end))), LATENT
    )
    received = session.receive(5.0)
    assert received is not None
    assert isinstance(received[0], Outcome)
    assert (received[0].status, received[1]) == ("ok", [])
