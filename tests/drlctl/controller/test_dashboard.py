"""Tests of the dashboard: its data, its protection, and the page itself in a browser."""

from __future__ import annotations

import contextlib
import math
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import pack_bundle
from drlctl.controller.dashboard.explanation import explain
from drlctl.controller.dashboard.routes import make_page_routes
from drlctl.controller.dashboard.snapshot import take_snapshot
from drlctl.controller.figures import Counts
from drlctl.controller.history import RECENT_S, STEP_S, History
from drlctl.controller.metrics import Metrics
from drlctl.controller.roster import Sender
from drlctl.controller.supervisor import Supervisor
from drlctl.monitoring.http_status import HttpStatus
from drlctl.monitoring.node_metrics import NodeHealth
from drlctl.releases.candidate import LoadedRelease
from drlctl.runtime.artifacts.release import StoredRelease
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.messages import FitJob, NodeTelemetry, Reason, ReleaseView, RoundRecord
from drlctl.runtime.messages.feedback import ComparisonTotals, ReleaseTotals
from drlctl.runtime.messages.health import Condition
from drlctl.workflows.jobs.site_job import SiteJob
from tests.support.live.processes import page, until
from tests.support.policies.bundles import make_bundle
from tests.support.policies.harness import (
    device_of,
    heuristic_bundle,
    released,
    supervised,
    true_model,
)

HOSTILE_NAME = "<img src=x onerror=alert(1)>"


def restart_history(supervisor: Supervisor, clock: Callable[[], float]) -> History:
    slo_s = supervisor.history.period.setup.slo_s
    supervisor.history = History(supervisor.loaded, slo_s, clock)
    return supervisor.history


def test_a_point_has_the_figures_of_its_step() -> None:
    supervisor, harness = supervised()
    ended, now_s = harness.run(0.25)[0], [100.0]
    history = restart_history(supervisor, lambda: now_s[0])
    requests = tuple(
        replace(ended, status=status, latency_s=latency_s, correct=correct)
        for status, latency_s, correct in (
            ("ok", 1.0, True),
            ("late", 21.0, False),
            ("deadline", 99.0, None),
        )
    )
    (device,) = supervisor.devices.values()
    supervisor.read(device.sender, replace(device.report, ended=requests), harness.now_s)

    assert [request.ended.status for request in history.missed.list_entries()] == [
        "late",
        "deadline",
    ]
    (device,) = supervisor.devices.values()
    for now_s[0] in (100.5, 101.5, 102.5):
        supervisor.tick(harness.now_s)
        device.report = replace(device.report, rate_per_s=7.0, nodes=device.report.nodes[:1])

    first, second = history.points
    assert (first.num_requests, first.num_labelled, first.num_wrong) == (3, 2, 1)
    assert first.latencies_s == [21.0, math.inf]  # the request without a response is the slowest
    assert [(action.place, number) for action, number in first.actions] == [("edge", 3)]
    assert (first.uplink_bytes_per_s, second.uplink_bytes_per_s) == (400_000, 0)
    assert (second.rate_per_s, second.num_requests) == (7.0, 0)


def test_attainment_follows_the_totals_of_a_device_or_else_its_ended_requests() -> None:
    supervisor, harness = supervised()
    late = replace(harness.run(0.25)[0], status="late")
    (device,) = supervisor.devices.values()
    history = restart_history(supervisor, lambda: 100.0)

    def read(instance: str, totals: tuple[int, int] | None) -> tuple[int, int]:
        report = replace(device.report, ended=(late,), condition=Condition(instance))
        supervisor.read(device.sender, replace(report, slo_totals=totals), harness.now_s)
        counts = history.sum_recent_counts()
        return counts.num_on_time, counts.num_missed

    assert read("first", (500, 500)) == (0, 1)
    assert read("first", (510, 530)) == (10, 31)
    assert read("restarted", (0, 1)) == (10, 32)
    assert read("older version", None) == (10, 33)


class Timeline:
    """A controller whose only device sends one report in each step."""

    def __init__(self) -> None:
        self.supervisor, harness = supervised()
        self._ended = harness.run(0.25)[0]
        (self._device,) = self.supervisor.devices.values()
        self._now_s = 1000.0
        self._totals = msgspec.UNSET
        self.history = restart_history(self.supervisor, lambda: self._now_s)
        self.step()

    @property
    def terms(self) -> tuple[int, float]:
        """The release in use and the SLO."""
        return self.supervisor.loaded.release.number, self.history.period.setup.slo_s

    def release(self, policy_spec: str = "") -> None:
        """Bring a policy into use, as the device reports that it holds it."""
        self.supervisor.offer(released(heuristic_bundle(), policy_spec=policy_spec), "direct")
        while number := self.supervisor.view.candidate:
            self.step(release=ReleaseView(held=(number,)), release_totals=self._totals)

    def step(
        self,
        *ended: tuple[str, float],
        after_s: float = STEP_S,
        terms: tuple[int, float] = (0, 0.0),
        **fields: Any,
    ) -> str:
        """Report requests by status and latency, and return the headline."""
        self._now_s += after_s
        usual = replace(self._ended, release=terms[0], slo_s=terms[1])
        requests = [replace(usual, status=each[0], latency_s=each[1]) for each in ended]
        report = replace(self._device.report, ended=tuple(requests), origins=(), **fields)
        self._totals = report.release_totals
        self.supervisor.read(self._device.sender, report, self._now_s)
        self.supervisor.tick(self._now_s)
        return take_snapshot(self.supervisor).headline


def test_figures_cover_the_range_until_the_slo_or_the_policy_changes() -> None:
    timeline = Timeline()
    timeline.step(("late", 3.01))
    timeline.step(*[("ok", 0.2)] * 3, after_s=200)
    ranges = take_snapshot(timeline.supervisor).ranges
    assert (ranges[120].counts, ranges[120].latencies_s) == (Counts(3, 0), [0.2, 0.2])
    assert (ranges[600].counts, ranges[600].latencies_s) == (Counts(3, 1), [0.2, 3.1])
    assert ranges[120].since_unix_s is None
    assert ranges[600].is_since_start

    before = timeline.terms
    timeline.supervisor.tick(1e6)  # the device is down
    timeline.supervisor.set_limits(msgspec.json.encode(RequestLimits(deadline_s=7.0)))
    figures = timeline.history.summarise(600)
    assert (figures.slo_s, figures.counts, figures.is_since_start) == (7.0, Counts(), False)

    timeline.step(("late", 9.0), terms=before)
    timeline.step(("ok", 5.0), terms=timeline.terms)
    figures = timeline.history.summarise(600)
    assert (figures.counts, figures.latencies_s, figures.num_left_out) == (Counts(1), [5.0] * 2, 1)

    timeline.release()
    timeline.step(("ok", 5.0), terms=timeline.terms)
    assert timeline.history.summarise(600).counts == Counts(2)
    timeline.release("random")
    assert timeline.history.summarise(600).counts == Counts()


def test_a_request_counts_for_the_policy_that_had_it_however_late_it_ends() -> None:
    timeline = Timeline()
    timeline.release("random")
    former = timeline.terms
    timeline.step(release_totals=(ReleaseTotals(*former, num_on_time=20),))
    timeline.release()

    for num_missed in (5, 30):
        totals = (
            ReleaseTotals(*former, num_on_time=20, num_missed=num_missed),
            ReleaseTotals(*timeline.terms, num_on_time=num_missed // 5),
        )
        timeline.step(("late", 9.0), terms=former, release_totals=totals)
    timeline.step(("ok", 0.1), terms=timeline.terms, release_totals=totals)

    figures = timeline.history.summarise(120)
    assert (figures.counts, figures.num_left_out) == (Counts(6, 0, num_estimated=6), 30)
    assert figures.latencies_s == [0.1, 0.1]
    assert sum(point.counts.num_missed for point in timeline.history.points) == 30


def test_setting_the_clock_back_changes_no_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    elapsed_s, offset_s = [0.0], 2e9
    monkeypatch.setattr(time, "time", lambda: elapsed_s[0] + offset_s)
    supervisor, harness = supervised()
    assert supervisor.history.clock is time.monotonic
    history = restart_history(supervisor, lambda: elapsed_s[0])
    for step in range(20):
        elapsed_s[0] += STEP_S
        offset_s -= 3600 if step == 10 else 0
        harness.run(0.25)
        supervisor.tick(harness.now_s)
    assert history.summarise(120).counts == Counts(100)
    assert sum(point.num_requests for point in history.points) == 100


def test_rounding_moves_no_response_beyond_its_slo() -> None:
    timeline = Timeline()
    timeline.step(("ok", 1.24))
    assert timeline.history.summarise(120).latencies_s == [1.24, 1.24]
    timeline.step(("late", 1.26))
    assert timeline.history.summarise(120).latencies_s == [1.24, 1.3]


def test_events_say_what_a_release_has_changed() -> None:
    def release(version: str, site_config: str, policy_spec: str = "") -> LoadedRelease:
        loaded = released(heuristic_bundle(), version, policy_spec)
        stored = StoredRelease(replace(loaded.release, site_config=site_config), loaded.file)
        return LoadedRelease(stored, loaded.policies)

    supervisor = Supervisor(release("a", "workload.deadline_s = 0.2"), Metrics(lambda: True))
    settings = "workload.deadline_s = 1.255\nsite.max_drift = 3.0"
    supervisor.offer(release("a", settings), "direct")
    supervisor.offer(release("b", settings, "random"))
    supervisor.offer(supervisor.loaded)
    assert [event.details for event in take_snapshot(supervisor).events if event.details] == [
        "Proposed changes: version of digits-cnn: a -> b;"
        " policy of digits-cnn: pretrained -> random",
        "Changes: SLO: 200 ms -> 1.255 s; site.max_drift: default -> 3.0",
    ]


def test_a_sample_of_requests_stands_for_all_of_its_step() -> None:
    timeline = Timeline()
    timeline.step(slo_totals=(0, 0))
    timeline.step(slo_totals=(5, 0))
    assert timeline.history.summarise(120).latencies_s == []
    timeline.step(*[("ok", 0.1)] * 10, slo_totals=(15, 0))
    timeline.step(("ok", 0.4), slo_totals=(35, 0))
    assert timeline.history.summarise(120).latencies_s == [0.4, 0.4]


def test_overdue_requests_are_in_the_percentiles_before_they_end() -> None:
    timeline = Timeline()
    timeline.step(slo_totals=(0, 0))
    timeline.step(("ok", 0.1), slo_totals=(1, 2))
    assert timeline.history.summarise(120).latencies_s == [math.inf, math.inf]
    timeline.step(("late", 4.0), ("late", 5.0), slo_totals=(1, 2))
    assert timeline.history.summarise(120).latencies_s == [4.0, 5.0]


def test_the_requests_of_an_outage_count_when_the_device_is_back() -> None:
    timeline = Timeline()
    timeline.step(slo_totals=(5, 0), comparison_totals=ComparisonTotals(0, 5, 5, 5))
    timeline.supervisor.tick(1e6)
    assert take_snapshot(timeline.supervisor).headline == "No device is reporting."

    timeline.step(slo_totals=(95, 10), comparison_totals=ComparisonTotals(1, 7, 100, 9), after_s=60)
    assert timeline.history.summarise(120).counts == Counts(90, 10, 100, 1, 2, 95, 4)


def test_the_headline_says_what_is_happening_now() -> None:
    timeline = Timeline()
    on_time, late, failed = ("ok", 0.1), ("late", 3.0), ("peer_lost", 0.0)
    cut_off = {"nodes": (NodeTelemetry(tier="device"),)}
    assert timeline.step() == "No requests in the last 10 s."
    assert timeline.step(rate_per_s=5.0).startswith("Requests are arriving")
    assert re.fullmatch(r"Serving on the edge with [^.]+\.", timeline.step(on_time))
    assert timeline.step(on_time, late, late).endswith(". Most requests miss the SLO.")
    assert "Most" not in timeline.step(on_time, on_time, on_time, failed)
    assert timeline.step(failed, **cut_off, after_s=12) == (
        "No server has been reachable for 12\N{NO-BREAK SPACE}s. Most requests are failing."
    )
    device_of(timeline.supervisor, b"second").run(0.25)
    assert take_snapshot(timeline.supervisor).headline.startswith("1 of 2 devices cannot reach a")


def test_the_headline_names_neither_a_lost_server_nor_a_replaced_policy() -> None:
    timeline = Timeline()
    cut_off = {"nodes": (NodeTelemetry(tier="device"),), "rate_per_s": 5.0}
    assert "on the edge" in timeline.step(("ok", 0.1))
    assert timeline.step(**cut_off, num_in_flight=9) == (
        "No server has been reachable for 2\N{NO-BREAK SPACE}s."
        " 9 requests are waiting for a response."
    )

    failed = [("peer_lost", 0.0)] * 3
    assert "failing" in timeline.step(*failed, terms=(7, 1.0), release=ReleaseView(present=7))
    assert "failing" not in timeline.step(*failed, terms=(7, 1.0), release=ReleaseView(present=8))


@pytest.mark.slow
@pytest.mark.parametrize("slowdown", [1, 3])
def test_an_explanation_has_the_predictions_by_which_the_request_was_decided(
    slowdown: float,
) -> None:
    supervisor, harness = supervised(max_drift=1.5)
    harness.slowdowns = dict.fromkeys(("device", "edge", "uplink"), slowdown)
    harness.run(30)
    explained = explain(supervisor.history.requests.list_entries()[-1], supervisor.loaded.policies)
    best = max(explained.candidates, key=lambda candidate: candidate.preference or 0)
    assert best.is_chosen
    assert best.parts_s == pytest.approx(explained.parts_s[1:], abs=0.002)
    assert (explained.decider, best.preference is None) == (
        ("the pretrained policy", False)
        if slowdown == 1
        else ("the queue-price heuristic (drift)", True)
    )
    assert {"device", "edge", "cloud"} <= {
        candidate.choice.place for candidate in explained.candidates
    }


@pytest.mark.parametrize("reason", ["policy", "overdue"])
def test_the_action_that_was_taken_is_shown_although_its_server_was_unreachable(
    reason: Reason,
) -> None:
    supervisor, harness = supervised()
    harness.run(0.25)
    request = supervisor.history.latest[-1]
    device, *servers = request.origin.observation.nodes
    nodes = (device, *(replace(each, reachable=False) for each in servers))
    seen = replace(request.origin.observation, nodes=nodes)
    origin = replace(request.origin, observation=seen, reason=reason)
    candidates = explain(request._replace(origin=origin), supervisor.loaded.policies).candidates
    assert [(each.choice.place, each.is_masked) for each in candidates if each.is_chosen] == [
        ("edge", True)
    ]


def test_predicted_and_measured_costs_agree_while_a_violated_slo_has_a_high_price() -> None:
    supervisor, harness = supervised()
    harness.run(0.25)
    request = supervisor.history.latest[-1]
    seen = replace(request.origin.observation, deadline_s=0.001, prices=(99.0, 0.0, 0.0))
    candidates = explain(
        request._replace(origin=replace(request.origin, observation=seen)),
        supervisor.loaded.policies,
    ).candidates
    (chosen,) = (each for each in candidates if each.is_chosen)
    measured = supervisor.loaded.comparers[seen.model].compute_cost(
        replace(request.ended, status="late", deadline_s=0.001)
    )
    assert chosen.cost == pytest.approx(measured, abs=0.03)
    assert chosen.total > 50 * measured


@pytest.mark.parametrize("has_labels", [True, False])
def test_candidates_are_sorted_whatever_the_agent_prefers_and_accuracy_needs_labels(
    *,
    has_labels: bool,
) -> None:
    model = true_model()
    model = replace(
        model, expected_error=tuple(error * has_labels for error in model.expected_error)
    )
    supervisor = Supervisor(
        released(pack_bundle(make_bundle(cost_model=model, scale=5.0))), Metrics(lambda: True)
    )
    device_of(supervisor, b"first").run(0.25)
    explained = explain(supervisor.history.latest[-1], supervisor.loaded.policies)
    totals = [each.total for each in explained.candidates]
    assert totals == sorted(totals)
    assert {each.has_labels for each in explained.candidates} == {has_labels}


def test_the_choice_of_a_rule_is_explained_without_preferences_of_a_network() -> None:
    supervisor = Supervisor(
        released(heuristic_bundle(), policy_spec="random"), Metrics(lambda: True)
    )
    device_of(supervisor, b"first").run(1)
    candidates = explain(
        supervisor.history.requests.list_entries()[-1], supervisor.loaded.policies
    ).candidates
    assert [one.preference for one in candidates if one.is_chosen] == [None]


@pytest.mark.slow
def test_every_address_of_the_page_needs_the_token(tmp_path: Path) -> None:
    routes = make_page_routes(supervised()[0], lambda: False, tmp_path)
    with contextlib.closing(HttpStatus("127.0.0.1:0", NodeHealth(), "secret", more=routes)) as http:
        assert {page(http.address + path)[0] for path in routes} == {401}


@pytest.mark.long
def test_the_page_in_a_browser(browser: Any, tmp_path: Path) -> None:
    (supervisor, harness), is_ready, errors, fetched = supervised(), [True], [], []
    harness.name = HOSTILE_NAME

    def run(seconds: float) -> None:
        harness.run(seconds)
        supervisor.devices[
            Sender(b"first").device_id
        ].heard_at_s = 1e12  # the harness's time is virtual, and the device must not seem silent
        supervisor.tick(harness.now_s)

    with contextlib.closing(
        HttpStatus(
            "127.0.0.1:0",
            NodeHealth(),
            "secret",
            more=make_page_routes(supervisor, lambda: is_ready[0], tmp_path),
        )
    ) as http:
        tab = browser.new_page()
        tab.on("pageerror", lambda error: errors.append(error))
        tab.on("console", lambda message: errors.append(message.text))
        tab.on("request", lambda request: fetched.append(request.url))
        tab.goto(http.address.replace("://", "://anybody:secret@"))
        tab.wait_for_selector("#state:text('No device')")
        assert tab.inner_text("#tiles").count("no data") == 5
        run(5)
        tab.wait_for_selector("#state:text('Healthy')")
        tab.wait_for_selector("#on-time:has-text('100%')")
        assert tab.inner_text("#without").count("no data") == 2  # its device has an older version
        assert tab.locator(".node h3").all_inner_texts() == [HOSTILE_NAME, "edge", "cloud"]
        tab.wait_for_selector("#why .chosen:has-text('edge')")
        ended = supervisor.history.latest[-1].ended
        assert (
            f"Completed in {ended.latency_s * 1e3:.0f} ms; its SLO was"
            f" {ended.deadline_s * 1e3:.0f} ms"
        ) in tab.inner_text("#why")

        harness.slowdowns = {"uplink": 10}
        run(4)
        tab.wait_for_selector("#state:text('Drift')")
        assert "320 kbit/s" in tab.inner_text(".link.warn")
        tab.click(f"#requests button[value='{harness.number}']")
        tab.wait_for_selector("#why b:text('the queue-price heuristic (drift)')")
        assert "device" in tab.inner_text("#why .chosen")
        tab.wait_for_selector("#latency path[d^='M']", state="attached")
        assert tab.is_hidden("#correct")
        for correct in (True, True, True, False):
            supervisor.history.add(
                HOSTILE_NAME,
                replace(supervisor.history.requests.list_entries()[-1].ended, correct=correct),
                1.0,
            )

        def shows_accuracy() -> bool:
            supervisor.tick(harness.now_s)
            return tab.is_visible("#correct .figure:has-text('75% of 4')")

        until(shows_accuracy)
        assert tab.is_hidden("#controls")
        assert tab.is_hidden("#training")
        record = RoundRecord(
            round=1,
            tau=7,
            tau_by="policy",
            at_s=1.0,
            clients=(),
            loss=1.0,
            compute_s=1.0,
            transfer_s=0.0,
            waiting_s=0.0,
        )
        SiteJob(
            job=FitJob(model="net"), initial_loss=2.0, rounds=(record, replace(record, round=2))
        ).save(tmp_path)
        tab.wait_for_selector("#tau .figure:has-text('7 steps set by the policy')")
        tab.wait_for_selector("#loss path[d*='L']", state="attached")
        for width in (1280, 390):
            tab.set_viewport_size({"width": width, "height": 800})
            assert tab.evaluate("document.documentElement.scrollWidth") <= width

        harness.tiers = ("device", "edge")
        run(1)
        tab.wait_for_selector("#notices:has-text('cannot connect to the cloud')")
        assert "unreachable" in tab.inner_text(".node.bad")
        tops = [
            tab.locator(each).bounding_box()["y"] for each in ("#notices", "#headline", "#tiles")
        ]
        assert tops == sorted(tops)  # at a phone's width
        harness.num_links = 1
        run(1)
        tab.wait_for_selector(".node.bad", state="detached")
        assert tab.locator(".node h3").all_inner_texts() == [HOSTILE_NAME, "edge"]
        assert "cloud" not in tab.inner_text("#notices")
        assert not errors
        assert all(url.replace("anybody:secret@", "").startswith(http.address) for url in fetched)

        is_ready[0] = False
        tab.wait_for_selector("#state:text('No connection')")
        tab.close()


def test_a_devices_traffic_is_in_bytes_per_second() -> None:
    supervisor, harness = supervised()
    ended = harness.run(0.25)[0]
    restart_history(supervisor, lambda: 100.0)
    for link_bytes in ((3000, 0), (1000, 500)):
        supervisor.history.add(harness.name, replace(ended, link_bytes=link_bytes), 1.0)
    snapshot = take_snapshot(supervisor)
    assert snapshot.devices[0].sent_bytes_per_s == pytest.approx((4000 / RECENT_S, 500 / RECENT_S))
