"""Tests of image files as requests on live nodes."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.messages import Decision
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_for_all_tiers

pytestmark = [pytest.mark.timed, pytest.mark.long]


@pytest.fixture(scope="module")
def session(digits_model: Path) -> Iterator[Session]:
    """A client of three nodes, whose device has a cache."""
    topology = Topology(telemetry_period_s=0.05, device=TierConfig(cache=CacheConfig()))
    with (
        launch_nodes(topology, digits_model) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as opened,
    ):
        wait_for_all_tiers(opened)
        yield opened


def file_of(image: np.ndarray, kind: str, **options: object) -> np.ndarray:
    """The content of an image file, uint8 [number of bytes]."""
    content = io.BytesIO()
    Image.fromarray(image[0, 0]).save(content, kind, **options)
    return np.frombuffer(content.getvalue(), np.uint8)


@pytest.mark.parametrize("cuts", [(7, 7), (3, 5), (0, 7), (0, 4), (0, 0)])
def test_a_file_is_decoded_where_the_first_stage_runs(
    session: Session, digits_model: Path, cuts: tuple[int, int]
) -> None:
    """Every decision gives the response of the decoded image, and decisions without device stages
    send the file as it came.
    """
    examples = load_examples(digits_model, "test")
    decision = Decision(model="digits-cnn", variant="fp32", cuts=cuts, exit=2)
    for image in examples.images[:3]:
        file = file_of(image, "PNG")
        decoded, by_file = (
            session.infer("digits-cnn", tensor, 5.0, decision, fresh=True)
            for tensor in (image, file)
        )
        assert by_file.status == "ok", by_file.message
        assert by_file.prediction == decoded.prediction
        assert by_file.confidence == pytest.approx(decoded.confidence, abs=1e-6)
        if cuts[0] == 0:
            assert 0 < by_file.link_bytes[0] - file.size < 250
            assert by_file.breakdown.codec_s[0] == 0.0

        first = next(tier for tier, cut in enumerate((*cuts, 7)) if cut > 0)
        assert by_file.breakdown.codec_s[first] > 0.0


def test_a_file_can_be_encoded_anew(session: Session, digits_model: Path) -> None:
    """A codec for images makes a large file small before it is sent."""
    image = np.kron(load_examples(digits_model, "test").images[0][0, 0], np.ones((8, 8), np.uint8))[
        None, None
    ]
    decision = Decision(model="digits-cnn", variant="fp32", cuts=(0, 7), exit=2, codec="webp50")
    large = file_of(image, "PNG")
    outcome = session.infer("digits-cnn", large, 5.0, decision, fresh=True)
    assert outcome.status == "ok", outcome.message
    assert outcome.link_bytes[0] < large.size / 4
    assert outcome.breakdown.codec_s[0] > 0.0


def test_equal_files_hit_the_cache(session: Session, digits_model: Path) -> None:
    """The second request with the same file is answered from the device's cache."""
    file = file_of(load_examples(digits_model, "test").images[4], "PNG")
    decision = Decision(model="digits-cnn", variant="fp32", cuts=(0, 7), exit=2)
    assert [session.infer("digits-cnn", file, 5.0, decision).reused for _ in range(2)] == [
        "no",
        "cache-exact",
    ]


@pytest.mark.parametrize("cuts", [(7, 7), (0, 7), (0, 0)])
def test_a_damaged_file_ends_its_own_request_only(
    session: Session, digits_model: Path, cuts: tuple[int, int]
) -> None:
    """A file that is no image is bad input wherever it is decoded, and later requests succeed."""
    manifest, image = load_manifest(digits_model), load_examples(digits_model, "test").images[0]
    decision = Decision(model="digits-cnn", variant="fp32", cuts=cuts, exit=2)
    whole = file_of(image, "PNG")
    for broken in (whole[:50], np.arange(100, dtype=np.uint8), np.empty(0, np.uint8)):
        outcome = session.infer(manifest.model, broken, 5.0, decision, fresh=True)
        assert outcome.status == "bad_input"
        assert "not a readable image" in outcome.message
    assert session.infer(manifest.model, whole, 5.0, decision, fresh=True).status == "ok"
