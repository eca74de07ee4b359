"""Tests of result caches and frame filters on live nodes."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.cache import CacheConfig, Sketcher
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.messages import (
    Decision,
    EpisodeStarted,
    Failure,
    Message,
    Outcome,
    Result,
    StartEpisode,
    Work,
)
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.frames import seal
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.node_thread import one_model_config, serving
from tests.support.live.waiting import wait_for_all_tiers

pytestmark = [pytest.mark.timed, pytest.mark.long]

MAX_DISTANCE = 16
TOPOLOGY = Topology(
    device=TierConfig(
        cache=CacheConfig(max_distance=MAX_DISTANCE),
        filter=FilterConfig(threshold=4.0, max_age_s=600.0),
    ),
    edge=TierConfig(cache=CacheConfig()),
    telemetry_period_s=0.05,
)
_images_used = itertools.count()


@pytest.fixture(scope="module")
def nodes(digits_model: Path) -> Iterator[RunningNodes]:
    with launch_nodes(TOPOLOGY, digits_model) as running:
        yield running


@pytest.fixture(scope="module")
def context() -> Iterator[Context]:
    with Context() as context:
        yield context


@pytest.fixture(scope="module")
def session(nodes: RunningNodes, context: Context) -> Iterator[Session]:
    with Session(context, nodes.device_address) as session:
        wait_for_all_tiers(session)
        yield session


@pytest.fixture(scope="module")
def edge(nodes: RunningNodes, context: Context) -> Iterator[Session]:
    with Session(context, nodes.edge_address) as session:
        yield session


@pytest.fixture(scope="module")
def images(digits_model: Path) -> list[np.ndarray]:
    """Test images that are not similar to each other."""
    taken: list[np.ndarray] = []
    sketches: list[int] = []
    sketcher = Sketcher([Engine(digits_model).manifest.input])
    for image in load_examples(digits_model, "test").images:
        sketch = int.from_bytes(sketcher.sketch([image]) or b"")
        if all((sketch ^ other).bit_count() > 2 * MAX_DISTANCE for other in sketches):
            taken.append(image)
            sketches.append(sketch)
    return taken


@pytest.fixture
def image(images: list[np.ndarray]) -> np.ndarray:
    """An image that no other test uses."""
    return images[next(_images_used)]


def decision(
    cuts: tuple[int, int], variant: str = "fp32", exit: int = 2, codec: str = "identity"
) -> Decision:
    return Decision(model="digits-cnn", variant=variant, cuts=cuts, exit=exit, codec=codec)


def response_of(
    session: Session,
    image: np.ndarray,
    given: Decision | None,
    *,
    tenant: str = "",
    stream: str = "",
) -> Outcome:
    outcome = session.infer("digits-cnn", image, 5.0, given, tenant=tenant, stream=stream)
    assert outcome.status == "ok", outcome.message
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s, abs=1e-9)
    return outcome


def work(
    edge: Session,
    request_id: int,
    given: Decision,
    stage: int,
    *tensors: np.ndarray,
    tenant: str = "",
) -> Message:
    edge.send(
        Work(request_id=request_id, decision=given, stage=stage, budget_s=5.0, tenant=tenant),
        *tensors,
    )
    received = edge.receive(5.0)
    assert received is not None
    return received[0]


@pytest.mark.parametrize("cuts", [(7, 7), (0, 7), (2, 5), (0, 0)])
def test_the_same_image_twice_is_a_hit_on_the_device(
    session: Session, image: np.ndarray, cuts: tuple[int, int]
) -> None:
    """The second request with an image gets the first one's response from the device's cache."""
    first, second = (response_of(session, image, decision(cuts)) for _ in range(2))
    assert (first.reused, second.reused, second.reused_at) == ("no", "cache-exact", "device")
    assert (second.prediction, second.confidence, second.exit) == (
        first.prediction,
        first.confidence,
        first.exit,
    )
    assert second.link_bytes == second.down_bytes == (0, 0)
    assert sum(second.breakdown.compute_s) == sum(second.breakdown.transfer_s) == 0
    assert second.breakdown.reuse_s[0] > 0
    assert first.breakdown.reuse_s[0] > 0


@pytest.mark.parametrize("cuts", [(3, 7), (2, 5), (0, 7)])
@pytest.mark.parametrize("codec", ["identity", "int8+zstd"])
def test_the_same_image_from_another_device_is_a_hit_at_the_edge(
    *,
    session: Session,
    edge: Session,
    image: np.ndarray,
    digits_model: Path,
    cuts: tuple[int, int],
    codec: str,
) -> None:
    """The edge's cache also answers requests from other clients."""
    given = decision(cuts, codec=codec)
    first = response_of(session, image, given)
    tensors = Engine(digits_model).run("fp32", 0, cuts[0], None, [image]) if cuts[0] else [image]
    frames = seal(
        Work(request_id=7, decision=given, stage=cuts[0], budget_s=5.0), pack(tensors, codec)
    )
    assert edge.dealer.send(frames)
    response = edge.receive(5.0)
    assert response is not None
    result, (logits,) = response
    assert isinstance(result, Result)
    assert (result.reused, result.reused_at, result.spans[0].sent_bytes) == (
        "cache-exact",
        "edge",
        0,
    )
    assert (int(logits.argmax()), result.exit) == (first.prediction, first.exit)


def test_the_edges_answer_reaches_the_client_as_one(
    session: Session, edge: Session, image: np.ndarray
) -> None:
    """A device's request gets a response that the edge computed for another client, and its outcome
    says so.
    """
    assert isinstance(work(edge, 1, decision((0, 7)), 0, image), Result)
    outcome = response_of(session, image, decision((0, 7)))
    assert (outcome.reused, outcome.reused_at) == ("cache-exact", "edge")
    assert outcome.breakdown.compute_s == (0.0, 0.0, 0.0)
    assert outcome.breakdown.reuse_s[1] > 0
    assert outcome.link_bytes[0] > 0
    assert outcome.link_bytes[1] == 0


def test_tenants_variants_and_exits_do_not_share(
    session: Session, image: np.ndarray, digits_model: Path
) -> None:
    """Cached responses are separate for each tenant, variant and exit."""
    end = Engine(digits_model).manifest.exit_ends[0]
    cases = [
        (decision((7, 7)), ""),
        (decision((7, 7), "int8"), ""),
        (decision((end, end), exit=0), ""),
        (decision((7, 7)), "someone"),
    ]
    for expected in ("no", "cache-exact"):
        assert [
            response_of(session, image, given, tenant=tenant).reused for given, tenant in cases
        ] == [expected] * 4


def test_a_similar_image_is_a_hit_within_the_bound_only(
    session: Session, image: np.ndarray, digits_model: Path
) -> None:
    """A slightly changed image gets the cached response, and another digit does not."""
    near = image.copy()
    near[..., 10, 10] ^= 1
    sketcher = Sketcher([Engine(digits_model).manifest.input])
    bits = [int.from_bytes(sketcher.sketch([each]) or b"") for each in (image, near)]
    assert (bits[0] ^ bits[1]).bit_count() <= MAX_DISTANCE
    first = response_of(session, image, decision((7, 7)))
    second = response_of(session, near, decision((7, 7)))
    assert (second.reused, second.reused_at) == ("cache-similar", "device")
    assert (second.prediction, second.confidence) == (first.prediction, first.confidence)
    assert response_of(session, near[..., ::-1, :].copy(), decision((7, 7))).reused == "no"


def test_a_stream_skips_unchanged_frames(session: Session, images: list[np.ndarray]) -> None:
    """An unchanged frame gets the last response, and a new scene is processed."""
    scenes = [images[next(_images_used)] for _ in range(2)]
    outcomes = [
        response_of(session, scenes[index], None, stream="door") for index in (0, 0, 0, 1, 1)
    ]
    assert [outcome.reused for outcome in outcomes] == [
        "no",
        "filter-unchanged",
        "filter-unchanged",
        "no",
        "filter-unchanged",
    ]
    for skipped, processed in ((outcomes[2], outcomes[0]), (outcomes[4], outcomes[3])):
        assert (skipped.prediction, skipped.confidence, skipped.exit) == (
            processed.prediction,
            processed.confidence,
            processed.exit,
        )
        assert (skipped.reused_at, skipped.decision, skipped.link_bytes) == ("device", None, (0, 0))
    assert session.status().counters["filter_unchanged"] == 3


def test_an_episode_clears_what_its_client_left_on_every_node(
    session: Session, edge: Session, images: list[np.ndarray]
) -> None:
    """A new episode clears its client's cached responses and streams on all nodes, no others."""
    one, two, three, frame = (images[next(_images_used)] for _ in range(4))
    work(edge, 1, decision((0, 7)), 0, two)
    response_of(session, one, decision((7, 7)))
    response_of(session, three, decision((0, 7)))
    response_of(session, frame, decision((7, 7)), stream="garden")
    session.send(StartEpisode(seed=1, starts_in_s=0.0))
    received = session.receive(5.0)
    assert received is not None
    assert isinstance(received[0], EpisodeStarted)
    assert response_of(session, one, decision((7, 7))).reused == "no"
    assert response_of(session, three, decision((0, 7))).reused == "no"
    assert response_of(session, frame, decision((7, 7)), stream="garden").reused == "no"
    result = work(edge, 2, decision((0, 7)), 0, two)
    assert isinstance(result, Result)
    assert result.reused == "cache-exact"


def test_bad_input_and_failing_requests_are_never_cached(
    session: Session, edge: Session, image: np.ndarray, digits_model: Path
) -> None:
    """Failed requests leave nothing in the cache."""
    (spec,) = Engine(digits_model).manifest.variants["fp32"].cuts[3]
    stored = [node.status().counters["cache_stored"] for node in (session, edge)]
    for request_id in (1, 2):
        failure = work(
            edge, request_id, decision((3, 7)), 3, np.full(spec.shape, np.nan, dtype=np.float32)
        )
        assert isinstance(failure, Failure)
        assert failure.status == "bad_input"
        assert session.infer("digits-cnn", image, 0.0, decision((0, 7))).status == "deadline"
        assert (
            session.infer("digits-cnn", image[:, :, :32], 5.0, decision((0, 7))).status
            == "bad_input"
        )
    assert [node.status().counters["cache_stored"] for node in (session, edge)] == stored


def test_lifetime_and_budget_hold(
    digits_model: Path, images: list[np.ndarray], context: Context
) -> None:
    """Answers are removed after their lifetime, or if the cache is full."""
    topology = Topology(
        device=TierConfig(cache=CacheConfig(max_bytes=6000)),
        edge=TierConfig(cache=CacheConfig(ttl_s=1e-9)),
    )
    with (
        serving(one_model_config(digits_model, topology)) as node,
        Session(context, node.address) as device,
    ):
        for image in images[:4]:
            response_of(device, image, decision((7, 7)))
        assert [
            response_of(device, image, decision((7, 7))).reused for image in (images[3], images[0])
        ] == ["cache-exact", "no"]
        assert device.status().counters["cache_evicted_budget"] >= 2

    alone = NodeConfig(name="edge", tier="edge", model_dirs=(str(digits_model),), topology=topology)
    with serving(alone) as node, Session(context, node.address) as edge:
        results = [work(edge, request_id, decision((0, 7)), 0, images[5]) for request_id in (1, 2)]
        assert [result.reused for result in results if isinstance(result, Result)] == ["no", "no"]
        assert edge.status().counters["cache_evicted_expired"] >= 1


def test_an_emulated_tier_takes_its_time_to_look(
    digits_model: Path, images: list[np.ndarray], context: Context
) -> None:
    """On an emulated tier, inspecting an input takes emulated time."""
    topology = Topology(
        device=TierConfig(slowdown=3.0, cache=CacheConfig()), telemetry_period_s=0.05
    )
    with (
        serving(one_model_config(digits_model, topology)) as node,
        Session(context, node.address) as device,
    ):
        outcomes = [response_of(device, images[0], decision((7, 7))) for _ in range(2)]
        assert [outcome.reused for outcome in outcomes] == ["no", "cache-exact"]
        assert min(outcome.breakdown.reuse_s[0] for outcome in outcomes) > 0
