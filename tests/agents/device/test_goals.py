"""Tests of a device with goals and a real policy: audits, budgets, and the traffic of its
heartbeats.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import pack_pretrained_bundle
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.events import CancelRun, Instruction, Tick
from drlctl.runtime.core.peers.connection import PROBE_WIRE_BYTES
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.energy.radio_presets import RADIOS
from drlctl.runtime.inference.audit_log import WITHDRAWN_S, AuditLog
from drlctl.runtime.messages import DeviceReport, Outcome, Ping, Work
from drlctl.runtime.messages.goals import AuditView, GoalView
from drlctl.runtime.node.features.audits import PATIENCE_S, URGENT_AFTER, Auditor, _summarise
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.codecs.raw import make_tensor_spec
from tests.support.core.idle import run_idle
from tests.support.core.machines import (
    computed,
    decision,
    make_device,
    make_spec,
    runs,
    sent,
    submit,
)
from tests.support.models.segmenters import make_segmenter_manifest
from tests.support.policies.lossy import EVIDENCE, EXACT, INT8, OWN, scenario_of

AUDITED = ('lossy.under_pressure=["all"]', "workload.max_similarity=0")
TIGHT_S = 0.02
"""A deadline that only int8 meets."""


class Camera:
    """Its images show the three classes in turn."""

    def __init__(self, *settings: str, **options: Any) -> None:
        scenario = scenario_of(list(settings))
        limits = RequestLimits(
            0.0, scenario.workload.max_similarity, scenario.allowance, scenario.device_goals
        )
        without_privacy = replace(scenario, workload=replace(scenario.workload, max_similarity=1.0))
        policy = RunningPolicy(
            ModelPolicy(pack_pretrained_bundle(build_manifest_profile(OWN), without_privacy))
        )
        self.device = make_device(
            manifest=OWN, limits=limits, policy=policy, controller=True, **options
        )
        self.auditor = self.device.node.get_feature(Auditor)
        self.auditor.random.seed(0)
        self.messages = Counter[type]()
        self.ids = itertools.count()
        self.now_s = 1.0

    def ask(
        self, number: int, int8: Callable[[int], int] = int, gap_s: float = 0.1, **fields: Any
    ) -> list[Outcome]:
        outcomes = []
        for request_id in itertools.islice(self.ids, number):
            out = self.device.handle(submit(request_id, self.now_s, **fields))
            while out:
                outcomes += sent(out, "down")
                self.messages.update(map(type, sent(out, "up")))
                out = self.compute(out, request_id % 3, int8)
            self.messages.update(map(type, run_idle(self.device, self.now_s, self.now_s + gap_s)))
            self.now_s += gap_s

        assert not self.device.node.counters["faults"]
        return outcomes

    def compute(
        self, out: list[Instruction], shown: int = 0, int8: Callable[[int], int] = int
    ) -> list[Instruction]:
        for job in runs(out):
            response, took_s = (int8(shown), 0.004) if job.variant == "int8" else (shown, 0.031)
            self.now_s += took_s
            return self.device.handle(
                computed(
                    job.request_id,
                    self.now_s - took_s,
                    self.now_s,
                    [np.eye(3, dtype=np.float32)[[response]] * (2 if job.variant == "int8" else 1)],
                )
            )
        return []

    @property
    def goal(self) -> GoalView:
        return self.device.status(0, self.now_s).goals[0]


def mistake(shown: int) -> int:
    return (shown + 1) % 3


def variants(outcomes: list[Outcome]) -> set[str]:
    return {outcome.decision.variant for outcome in outcomes}


@pytest.mark.slow
def test_a_collapsed_variant_is_withdrawn_for_an_hour_and_the_audits_keep_the_privacy_limit() -> (
    None
):
    camera = Camera(*AUDITED)
    # Only urgent audits, as on a device that is never idle.
    camera.auditor.random.random = lambda: 1.0
    assert variants(camera.ask(80, deadline_s=TIGHT_S)) == {"int8"}
    assert (camera.goal.state, camera.device.node.counters["audits"]) == ("met", 2)
    outcomes = camera.ask(80, mistake, deadline_s=TIGHT_S)
    assert sum(bool(each.losses) for each in outcomes) == 40 + 11 + 3
    assert camera.goal.state == "at risk"
    assert (
        "int8 of tiny is withdrawn, and had an agreement of 29% in 7 audits"
        in camera.goal.describe("camera")
    )
    assert not camera.messages[Work]
    for pause_s in (0.0, WITHDRAWN_S):
        camera.now_s += pause_s
        camera.device.handle(Tick(at_s=camera.now_s, memory_bytes=1))
    assert [each.losses for each in camera.ask(3, mistake, deadline_s=TIGHT_S)] == ["int8", "", ""]


def test_a_withdrawn_choice_takes_its_combinations_with_it() -> None:
    manifest = replace(OWN, evidence={"int8": EVIDENCE, "jpeg75": EVIDENCE})
    allowance = Allowance(degrades=True, withdrawn=frozenset(["int8"]))
    assert [
        allowance.allows(manifest, replace(each, codec="jpeg75")) for each in (INT8, EXACT)
    ] == [False, True]


def test_a_request_preempts_an_urgent_audit_which_is_then_not_repeated_at_once() -> None:
    camera = Camera(*AUDITED)
    camera.auditor.random.random = lambda: 1.0
    camera.ask(URGENT_AFTER - 1, deadline_s=TIGHT_S)
    out = camera.device.handle(submit(next(camera.ids), camera.now_s, deadline_s=TIGHT_S))
    (audit,) = runs(camera.compute(out))
    out = camera.device.handle(submit(999, camera.now_s, deadline_s=TIGHT_S))
    assert CancelRun in map(type, out)

    stopped = replace(computed(audit.request_id, camera.now_s, camera.now_s, []), error="cancelled")
    (again,) = runs(camera.compute(camera.device.handle(stopped)))
    camera.now_s += PATIENCE_S + 0.5
    assert CancelRun in map(type, camera.device.handle(Tick(at_s=camera.now_s)))
    camera.device.handle(replace(stopped, request_id=again.request_id, at_s=camera.now_s))
    for num_requests, num_audits in ((200, 0), (120, 1)):
        camera.ask(num_requests, deadline_s=TIGHT_S)
        assert min(camera.device.node.counters["audits"], 1) == num_audits


def test_an_episode_has_audits_but_they_withdraw_nothing() -> None:
    camera = Camera(*AUDITED)
    camera.auditor.random.random = lambda: 0.0
    camera.device.node.clients.find(b"client", 0).has_episode = True
    assert variants(camera.ask(20, mistake, deadline_s=TIGHT_S)) == {"int8"}
    assert (camera.device.node.counters["audits"], camera.goal.audits) == (20, ())


def test_an_audit_gives_way_to_a_request() -> None:
    camera = Camera(*AUDITED)
    camera.auditor.random.random = lambda: 0.0
    (audit,) = runs(
        camera.compute(
            camera.device.handle(submit(next(camera.ids), camera.now_s, deadline_s=TIGHT_S))
        )
    )
    assert CancelRun in map(type, camera.device.handle(submit(99, camera.now_s)))
    stopped = replace(computed(audit.request_id, camera.now_s, camera.now_s, []), error="cancelled")
    assert [job.request_id for job in runs(camera.device.handle(stopped))] == [99]


@pytest.mark.parametrize("expected", [0.4, 0.7, 0.99])
def test_a_choice_is_withdrawn_if_its_agreement_collapses_and_seldom_otherwise(
    expected: float,
) -> None:
    rng = np.random.default_rng(0)

    def is_withdrawn(agreement: float) -> bool:
        log = AuditLog()
        for agrees in (rng.random(200) < agreement).tolist():
            log.add(agrees, None, expected)
        return log.withdrawn_s > 0

    assert sum(is_withdrawn(expected) for _ in range(25)) <= 1
    assert all(is_withdrawn(expected / 4) for _ in range(25))


def test_a_device_without_energy_refuses_requests_until_it_has_some_again() -> None:
    camera = Camera("workload.max_similarity=0", "goals.energy_joules=10", "goals.period_s=100")
    last = camera.ask(30, gap_s=0.001)[-1]
    assert (last.status, last.message) == (
        "overload",
        "the device has used up goals.energy_joules for now",
    )
    assert camera.ask(2, gap_s=5)[-1].status == "ok"


def test_without_traffic_nothing_is_offloaded_whoever_decides() -> None:
    camera = Camera("goals.traffic_bytes=1e9")
    run_idle(camera.device, 0.9, 1.0)
    camera.device.ledger.charge_traffic(1e8)
    (refused,) = sent(camera.device.handle(submit(99, camera.now_s, decision((0, 3)))), "down")
    assert "goals.traffic_bytes" in refused.message
    assert {outcome.decision.cuts for outcome in camera.ask(5)} == {(3, 3)}


@pytest.mark.parametrize(
    ("setting", "gap_s", "most"),
    [("goals.in_time=0.9", 10.0, 50), ("goals.traffic_bytes=2e9", 1.0, 13)],
)
def test_heartbeats_and_reports_follow_the_requests_and_the_budget(
    setting: str, gap_s: float, most: int
) -> None:
    """In ten minutes, a busy device without a budget sends 6,000 pings and 600 reports."""
    camera = Camera("workload.max_similarity=0", setting)
    camera.ask(5, gap_s=gap_s)
    camera.device.ledger.charge_traffic(2e7)
    camera.messages.clear()
    camera.ask(round(600 / gap_s), gap_s=gap_s)
    assert 10 <= camera.messages[Ping] <= most
    assert 10 <= camera.messages[DeviceReport] <= most


def test_a_traffic_budget_spaces_out_the_probes() -> None:
    """They get 2.5 % of 100 kB/s."""
    camera = Camera("goals.traffic_bytes=1e7", "goals.period_s=100")
    camera.ask(1)
    pause_s = camera.device.node.peers.up.heartbeat.probe_pause_s
    assert pause_s == pytest.approx(PROBE_WIRE_BYTES / 2500)


def test_the_goal_reports_the_counted_share_and_the_measured_agreement() -> None:
    """The largest of three logits is 2 with int8, and 1 with the full model."""
    camera = Camera(*AUDITED)
    camera.auditor.random.random = lambda: 0.0
    camera.ask(1, mistake, deadline_s=TIGHT_S)
    camera.ask(3, deadline_s=TIGHT_S)
    camera.ask(6)
    confidence_error = np.e**2 / (np.e**2 + 2) - np.e / (np.e + 2)
    assert camera.goal.value == 0.4
    assert camera.goal.audits == (
        AuditView("tiny", "int8", 4, 0.75, pytest.approx(confidence_error), is_withdrawn=False),
    )


def test_every_example_of_a_batch_can_be_audited() -> None:
    batch = pack([np.zeros((3, *OWN.input.shape[1:]), OWN.input.dtype)])
    requests = [
        SimpleNamespace(
            request_id=number,
            hosted=SimpleNamespace(manifest=OWN),
            wants_objects=False,
            omitted=(),
            payload=batch,
        )
        for number in range(3)
    ]
    logits = pack([np.diag(np.float32([1, 9, 1]))])
    assert [_summarise(request, logits).prediction for request in requests] == [0, 1, 2]


def test_an_audit_compares_a_class_map_with_an_older_servers_logits() -> None:
    logits = np.random.default_rng(0).random((1, 5, 32, 64), np.float32)
    manifest = make_segmenter_manifest(make_tensor_spec(logits))
    request = SimpleNamespace(
        hosted=SimpleNamespace(manifest=manifest),
        wants_objects=False,
        omitted=(),
        payload=pack([np.zeros(manifest.input.shape, np.uint8)]),
    )
    class_map = logits.argmax(1).astype(np.uint8)
    for outputs in (class_map, logits):
        assert (_summarise(request, pack([outputs])).prediction == class_map.reshape(-1)).all()


def test_heartbeats_count_for_the_energy_budget_at_once_and_only_once() -> None:
    camera = Camera(
        "workload.max_similarity=0", "goals.energy_joules=1e7", radio_power=RADIOS["lte"]
    )
    (first,) = camera.ask(1, gap_s=600)
    balance = camera.device.ledger.balance
    idle_joules = balance.energy.spent.total - first.energy_joules
    assert idle_joules > 100
    (second,) = camera.ask(1, gap_s=0)
    assert second.energy_joules > idle_joules
    assert balance.energy.spent.total == pytest.approx(first.energy_joules + second.energy_joules)
    assert balance.request_joules < 1


def test_a_request_gets_its_own_worker_while_an_audit_goes_on() -> None:
    camera = Camera(*AUDITED, spec=replace(make_spec("device"), cores=2))
    camera.auditor.random.random = lambda: 0.0
    (audit,) = runs(
        camera.compute(
            camera.device.handle(submit(next(camera.ids), camera.now_s, deadline_s=TIGHT_S))
        )
    )
    out = camera.device.handle(submit(99, camera.now_s))
    assert CancelRun(audit.worker) not in out
    assert [job.worker for job in runs(out)] == [1 - audit.worker]
