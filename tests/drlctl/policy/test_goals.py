"""Tests of a device with goals and a real policy: audits, budgets, and the traffic of its heartbeats."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.policy.device_policy import RunningPolicy
from drlctl.policy.generalist import pack_generalist
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.energy.radio_presets import RADIOS
from drlctl.runtime.inference.tally import Tally
from drlctl.runtime.messages import DeviceReport, Outcome, Ping, Work
from drlctl.runtime.messages.goals import GoalView
from drlctl.runtime.node.features.audits import Auditor, _summarise
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.runtime.protocol.events import CancelRun, Instruction
from drlctl.runtime.protocol.policy import RequestLimits
from drlctl.runtime.transport.codecs.payload import pack
from tests.drlctl.policy.test_allowance import EVIDENCE, EXACT, INT8, OWN, scenario_of
from tests.runtime.node.device.test_idle import run
from tests.runtime.protocol_helpers import computed, decision, make_device, make_identity, runs, sent, submit

AUDITED = ("goals.changed_answers=0.05", "workload.max_similarity=0")


class Camera:
    """Its pictures show the three classes in turn.  `bound`: the build's evidence for int8."""

    def __init__(self, *settings: str, bound: float = 0.01, **options: Any) -> None:
        manifest = replace(OWN, lossy_choices={"int8": replace(EVIDENCE, bound=bound)})
        scenario = scenario_of(list(settings))
        limits = RequestLimits(0.0, scenario.workload.max_similarity, scenario.allowance, scenario.goals)
        without_privacy = replace(scenario, workload=replace(scenario.workload, max_similarity=1.0))
        policy = RunningPolicy(ModelPolicy(pack_generalist(build_manifest_profile(manifest), without_privacy).as_rule()))
        self.device = make_device(manifest=manifest, limits=limits, policy=policy, controller=True, **options)
        self.auditor = self.device.node.get_feature(Auditor)
        self.auditor._random.seed(0)
        self.messages = Counter[type]()
        self.ids = itertools.count()
        self.now_s = 1.0

    def ask(self, number: int, int8: Callable[[int], int] = int, gap_s: float = 0.1) -> list[Outcome]:
        outcomes = []
        for request_id in itertools.islice(self.ids, number):
            out = self.device.handle(submit(request_id, self.now_s))
            while out:
                outcomes += sent(out, "down")
                self.messages.update(map(type, sent(out, "up")))
                out = self.compute(out, request_id % 3, int8)
            self.messages.update(map(type, run(self.device, self.now_s, self.now_s + gap_s)))
            self.now_s += gap_s
        assert not self.device.node.counters["faults"]
        return outcomes

    def compute(self, out: list[Instruction], shown: int = 0, int8: Callable[[int], int] = int) -> list[Instruction]:
        for job in runs(out):
            answer, took_s = (int8(shown), 0.004) if job.variant == "int8" else (shown, 0.031)
            self.now_s += took_s
            return self.device.handle(computed(job.request_id, self.now_s - took_s, self.now_s, [np.eye(3, dtype=np.float32)[[answer]]]))
        return []

    @property
    def goal(self) -> GoalView:
        return self.device.status(0, self.now_s).goals[0]


def variants(outcomes: list[Outcome]) -> set[str]:
    return {outcome.decision.variant for outcome in outcomes}


def test_a_variant_that_begins_to_lose_a_class_is_withdrawn_and_the_audits_keep_the_privacy_limit() -> None:
    camera = Camera(*AUDITED)
    assert variants(camera.ask(100)) == {"int8"}
    assert camera.goal.state == "met"
    assert 10 < camera.device.node.counters["audits"] < 40
    outcomes = camera.ask(200, lambda shown: min(shown, 1))
    assert len(outcomes) == 200
    assert variants(outcomes[100:]) == {"fp32"}
    assert {outcome.decided_by for outcome in outcomes} == {"policy"}
    assert (camera.goal.state, camera.goal.note) == ("at risk", "int8 of tiny is withdrawn, because it changed too many answers of c")
    assert not camera.messages[Work]
    (hosted,) = camera.device.node.models.in_use.values()
    assert camera.auditor.find_allowance(hosted).withdrawn == {"int8"}
    camera.device.node.limits = RequestLimits(allowance=Allowance(0.5))
    assert not camera.auditor.find_allowance(hosted).withdrawn


@pytest.mark.long
@pytest.mark.parametrize(("int8", "expected"), [(int, "int8"), (lambda shown: min(shown, 1), "fp32")])
def test_a_variant_without_evidence_is_used_only_when_audits_have_proven_each_class(int8: Callable[[int], int], expected: str) -> None:
    camera = Camera(*AUDITED, bound=1.0)
    outcomes = camera.ask(1800, int8)
    assert (variants(outcomes[:900]), variants(outcomes[-50:])) == ({"fp32"}, {expected})
    assert camera.goal.state == "met"


def test_a_withdrawn_choice_takes_its_combinations_with_it() -> None:
    manifest = replace(OWN, lossy_choices={"int8, jpeg75": EVIDENCE, "jpeg75": EVIDENCE})
    allowance = Allowance(0.05, withdrawn=frozenset(["int8"]))
    assert [allowance.allows(manifest, replace(each, codec="jpeg75")) for each in (INT8, EXACT)] == [False, True]


def test_an_audit_gives_way_to_a_request() -> None:
    camera = Camera(*AUDITED)
    camera.auditor._random.random = lambda: 0.0
    (audit,) = runs(camera.compute(camera.device.handle(submit(next(camera.ids), camera.now_s))))
    assert CancelRun in map(type, camera.device.handle(submit(99, camera.now_s)))
    stopped = replace(computed(audit.request_id, camera.now_s, camera.now_s, []), error="cancelled")
    assert [job.request_id for job in runs(camera.device.handle(stopped))] == [99]


@pytest.mark.slow
def test_a_choice_at_the_limit_is_rarely_trusted_and_a_good_one_rarely_withdrawn() -> None:
    rng, num_trusted, num_failed = np.random.default_rng(0), 0, 0
    for _ in range(200):
        poor, good = Tally(), Tally()
        num_trusted += any(not poor.add([0], changed, 0.05) and poor.proves([0], 0.05) for changed in (rng.random(500) < 0.05).tolist())
        num_failed += any(good.add([0], changed, 0.05) for changed in (rng.random(500) < 0.02).tolist())
    assert num_trusted <= 16
    assert num_failed <= 1


def test_a_device_without_energy_refuses_requests_until_it_has_some_again() -> None:
    camera = Camera("workload.max_similarity=0", "goals.energy_joules=10", "goals.period_s=100")
    last = camera.ask(30, gap_s=0.001)[-1]
    assert (last.status, last.message) == ("overload", "the device has used up goals.energy_joules for now")
    assert camera.ask(2, gap_s=5)[-1].status == "ok"


def test_without_traffic_nothing_is_offloaded_whoever_decides() -> None:
    camera = Camera("goals.traffic_bytes=1e9")
    run(camera.device, 0.9, 1.0)
    camera.device.ledger.charge_traffic(1e8)
    (refused,) = sent(camera.device.handle(submit(99, camera.now_s, decision((0, 3)))), "down")
    assert "goals.traffic_bytes" in refused.message
    assert {outcome.decision.cuts for outcome in camera.ask(5)} == {(3, 3)}


@pytest.mark.parametrize(("setting", "gap_s", "most"), [("goals.in_time=0.9", 10.0, 50), ("goals.traffic_bytes=2e9", 1.0, 13)])
def test_heartbeats_and_reports_follow_the_requests_and_the_budget(setting: str, gap_s: float, most: int) -> None:
    """In ten minutes, a busy device without a budget sends 6,000 pings and 600 reports."""
    camera = Camera("workload.max_similarity=0", setting)
    camera.ask(5, gap_s=gap_s)
    camera.device.ledger.charge_traffic(2e7)
    camera.messages.clear()
    camera.ask(round(600 / gap_s), gap_s=gap_s)
    assert 10 <= camera.messages[Ping] <= most
    assert 10 <= camera.messages[DeviceReport] <= most


def test_the_goal_is_at_risk_while_more_audited_answers_differ_than_it_allows() -> None:
    camera = Camera(*AUDITED)
    camera.auditor._random.random = lambda: 0.0
    camera.ask(1, lambda shown: shown + 1)
    assert variants(camera.ask(9)) == {"int8"}
    assert (camera.goal.state, camera.goal.value) == ("at risk", 0.1)


def test_every_example_of_a_batch_can_be_audited() -> None:
    batch = pack([np.zeros((3, *OWN.input.shape[1:]), OWN.input.dtype)])
    requests = [
        SimpleNamespace(request_id=number, hosted=SimpleNamespace(manifest=OWN), wants_objects=False, payload=batch) for number in range(3)
    ]
    logits = pack([np.diag(np.float32([1, 9, 1]))])
    assert [_summarise(request, logits) for request in requests] == [0, 1, 2]


def test_one_poor_class_shows_among_good_ones_and_after_a_long_clean_time() -> None:
    """Every tenth answer of class 1 changes, which is too few for a withdrawal at a limit of 5 %."""
    tally = Tally()
    for _ in range(10_000):
        tally.add([1], False, 0.05)
    for number in range(15_000):
        assert not tally.add([int(number % 10 == 0)], number % 100 == 0, 0.05)
    assert 0.09 < tally.find_highest_share(0.05) < 0.11


def test_heartbeats_count_for_the_energy_budget_at_once_and_only_once() -> None:
    camera = Camera("workload.max_similarity=0", "goals.energy_joules=1e7", radio_power=RADIOS["lte"])
    (first,) = camera.ask(1, gap_s=600)
    balance = camera.device.ledger.balance
    idle_joules = balance.energy.spent.total - first.energy_joules
    assert idle_joules > 100
    (second,) = camera.ask(1, gap_s=0)
    assert second.energy_joules > idle_joules
    assert balance.energy.spent.total == pytest.approx(first.energy_joules + second.energy_joules)
    assert balance.request_joules < 1


def test_a_request_gets_its_own_worker_while_an_audit_goes_on() -> None:
    camera = Camera(*AUDITED, identity=replace(make_identity("device"), cores=2))
    camera.auditor._random.random = lambda: 0.0
    (audit,) = runs(camera.compute(camera.device.handle(submit(next(camera.ids), camera.now_s))))
    out = camera.device.handle(submit(99, camera.now_s))
    assert CancelRun(audit.worker) not in out
    assert [job.worker for job in runs(out)] == [1 - audit.worker]
