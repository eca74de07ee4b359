"""Tests of two devices that share an edge and a cloud."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.rollout import PlayedEpisode, run_episode, run_on_all_devices
from drlctl.envs.live.system import LiveSystem, launch_live
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.core.topology import LinkConfig, Topology
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.policies.bundles import make_bundle

pytestmark = pytest.mark.live

LINK = LinkConfig(
    rate=ConstantRate(bytes_per_s=5e6),
    down_rate=ConstantRate(bytes_per_s=5e6),
    delay_s=0.005,
    jitter_s=0.002,
)
SCENARIO = Scenario(
    name="two devices",
    topology=Topology(
        num_devices=2,
        uplink=LINK,
        wan=LINK,
        telemetry_period_s=0.1,
        peer_timeout_s=5.0,
        decision_budget_s=2.0,
    ),
    workload=WorkloadConfig(
        num_requests=40, rate_per_s=20.0, burst_rate_per_s=20.0, deadline_s=10.0
    ),
    background=BackgroundConfig(rate_per_s=5.0, burst_rate_per_s=5.0),
)


@pytest.fixture(scope="module")
def first(digits_model: Path) -> Iterator[LiveSystem]:
    """The first device's system, with a second device on the same nodes."""
    with launch_live(SCENARIO) as system:
        yield system


@pytest.fixture
def learned() -> BundlePolicy:
    return BundlePolicy(make_bundle())


def check(episode: PlayedEpisode, num_requests: int = SCENARIO.workload.num_requests) -> None:
    """Check that every request has the decision of its device's controller."""
    assert sorted(outcome.request_id for outcome in episode.outcomes) == list(range(num_requests))
    assert {(outcome.status, outcome.decided_by) for outcome in episode.outcomes} == {
        ("ok", "controller")
    }


@pytest.mark.long
def test_two_devices_with_the_learned_controller_run_side_by_side(
    first: LiveSystem, learned: BundlePolicy
) -> None:
    """One policy decides for two devices at the same time."""
    episode = run_on_all_devices(first, learned, 1, num_requests=SCENARIO.num_requests)
    check(episode, SCENARIO.num_requests)
    assert any(outcome.link_bytes[0] for outcome in episode.outcomes)


@pytest.mark.long
def test_a_device_that_begins_episodes_does_not_disturb_another(
    first: LiveSystem, learned: BundlePolicy
) -> None:
    """One device can start short episodes while another runs a long one."""
    (second,) = first.other_devices
    short = msgspec.structs.replace(
        second.scenario, workload=msgspec.structs.replace(SCENARIO.workload, num_requests=2)
    )
    with ThreadPoolExecutor(1) as pool, patch.object(second, "scenario", short):
        episode = pool.submit(run_episode, first, learned, 3)
        num_begun = 0
        while not episode.done():
            run_episode(second, BundlePolicy(make_bundle()), num_begun)
            num_begun += 1
        check(episode.result())

    assert num_begun > 1
    check(run_episode(second, learned, 4))


@pytest.mark.long
def test_each_device_has_its_own_requests(first: LiveSystem) -> None:
    """Each device's counters count only its own requests."""
    assert first._nodes is not None
    with Context() as context:
        reports = []
        for name in ("device", "device-1"):
            with Session(context, first._nodes.addresses[name]) as session:
                reports.append(session.status())
    assert [report.name for report in reports] == ["device", "device-1"]
    assert all(report.counters["results"] >= SCENARIO.workload.num_requests for report in reports)


def test_more_devices_need_no_other_profile() -> None:
    """Scenarios with one and with several devices can use the same profile."""
    alone = msgspec.structs.replace(
        SCENARIO, topology=msgspec.structs.replace(SCENARIO.topology, num_devices=1)
    )
    assert alone.hash_topology() == SCENARIO.hash_topology()
