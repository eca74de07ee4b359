"""Tests of the contention that servers report."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.core.peers.contention import (
    RecentJobs,
    add_job,
    compute_contention,
    compute_mean_jobs,
    expect_free_at_s,
)
from drlctl.runtime.core.peers.downstream import Downstream


def test_the_mean_number_follows_littles_law() -> None:
    """200 jobs a second that stay for 30 ms are 6 jobs.

    After a pause of one time constant, 1 / e of them is left.
    """
    jobs = RecentJobs(memory_s=1.0)
    for number in range(2001):
        add_job(jobs, 0.03, number / 200)
    assert compute_mean_jobs(jobs, 10.0) == pytest.approx(6.0, rel=0.01)
    assert compute_mean_jobs(jobs, 11.0) == pytest.approx(6.0 / 2.718, rel=0.01)


def serving(*peers: bytes) -> Downstream:
    """A server with the nodes a and b, after one job of each of these peers."""
    down = Downstream()
    down.register(b"a", 0.0)
    down.register(b"b", 0.0)
    for peer in peers:
        down.count_work(peer, 0.1, 0.3, 1.0)
    return down


def test_a_node_is_told_the_share_of_the_other_nodes() -> None:
    down = serving(b"a", b"b", b"b")
    assert [down.compute_others_share(peer, 1.0) for peer in (b"a", b"b")] == pytest.approx(
        [2 / 4, 1 / 4]
    )
    assert compute_mean_jobs(down.jobs, 1.0) == pytest.approx(3 * 0.4 / 0.8)
    assert down.compute_others_share(b"a", 60.0) < 1e-9


def test_own_jobs_and_those_of_clients_are_no_contention() -> None:
    assert serving(b"a", b"client", b"a").compute_others_share(b"a", 1.5) == 0.0


def test_a_node_is_told_how_many_others_send_heartbeats() -> None:
    """A window is 0.2 s. A node counts once in it, and a silent node until the end of the next."""
    down = serving()
    heartbeats = [(b"a", 1.01), (b"a", 1.05), (b"b", 1.1), (b"a", 1.25), (b"a", 1.45)]
    assert [down.count_others(*heartbeat) for heartbeat in heartbeats] == [0, 0, 1, 1, 0]


def test_an_episode_begins_without_the_jobs_of_the_last() -> None:
    down = serving(b"a", b"b")
    down.forget_jobs()
    assert (compute_mean_jobs(down.jobs, 1.0), down.compute_others_share(b"a", 1.0)) == (0.0, 0.0)


def test_devices_of_other_edges_count_only_in_the_cloud() -> None:
    assert compute_contention(0.0, 0.5, 4.0, 4.0, 4.0, 9, 9) == pytest.approx((0.0, 0.0, 2.5))
    assert compute_contention(0.5, 0.5, 4.0, 4.0, 4.0, 9, 9) == pytest.approx((2.5, 2.0, 3.75))


def test_old_jobs_and_heartbeats_fade_and_forwarded_work_does_not_stay() -> None:
    down = serving(b"a", b"b")
    down.count_work(b"b", 0.0, 5.0, at_s=1.8)
    assert compute_mean_jobs(down.jobs, 1.8) == pytest.approx(1 / math.e)
    assert down.compute_others_share(b"a", 1.8) == pytest.approx(0.5)
    heartbeats = [(b"a", 1.01), (b"b", 1.02), (b"a", 1.45)]
    assert [down.count_others(*heartbeat) for heartbeat in heartbeats] == [0, 1, 0]
    down.forget_jobs()
    down.count_work(b"b", 0.1, 0.0, at_s=1.8)
    assert down.compute_others_share(b"a", 1.8) == 0.5


def test_an_overloaded_server_is_not_expected_to_fall_further_behind() -> None:
    assert [expect_free_at_s(0.5, 1.0, load, 3.0) for load in (0.25, 9.0)] == [2.0, 3.5]
