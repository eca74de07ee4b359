"""Tests of the status pages and metrics of a node."""

from __future__ import annotations

import json
import re
from pathlib import Path

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from drlctl.monitoring.node_metrics import EVENTS, LIVE_S, NODE_METRICS, RESULTS, NodeHealth
from drlctl.runtime.core.device.outcomes import MAX_KINDS, EndedRequests
from drlctl.runtime.core.node_spec import CLOUD, Plan
from drlctl.runtime.messages import LATENCY_BOUNDS_S, Drift, PolicyView, StatusReport
from drlctl.runtime.messages.goals import GoalView
from drlctl.runtime.node.build import Machine
from tests.support.core.machines import LOGITS, computed, decision, make_device, make_node, submit
from tests.support.live.processes import RESPONSE_LIMIT_S, DaemonProcess, page, run_joined, until

RUNTIME = Path(__file__).parents[3] / "runtime"


def health_of(machine: Machine, at_s: float = 2.0) -> NodeHealth:
    """The health of a node after its latest status."""
    health = NodeHealth()
    health.update(machine.status(0, at_s))
    return health


def samples(health: NodeHealth) -> dict[str, float]:
    """`name{label values}` -> value, as Prometheus reads them. Labels are in alphabetical order."""
    families = text_string_to_metric_families(health.exposition().decode())
    return {
        (
            f"{sample.name}{{{','.join(value for _, value in sorted(sample.labels.items()))}}}"
        ): sample.value
        for family in families
        for sample in family.samples
        if sample.name.startswith("drlctl_")
    }


def served_device() -> Machine:
    """A device that has answered one request, and missed the deadline of another one."""
    device = make_device()
    device.handle(submit(1, 1.0, decision((3, 3))))
    device.handle(computed(1, 1.0, 1.03, [LOGITS]))
    device.handle(submit(2, 1.1, decision((1, 3)), deadline_s=0.1))
    device.handle(computed(2, 1.3, 1.3, [LOGITS]))
    return device


@pytest.mark.slow
def test_ended_requests_count_by_result_decision_and_latency() -> None:
    """Each request counts once."""
    found = samples(health_of(served_device()))
    assert (
        found["drlctl_node_requests_total{ok}"]
        == found["drlctl_node_requests_total{deadline}"]
        == 1
    )
    assert found["drlctl_device_slo_requests_total{on_time}"] == 1
    assert found["drlctl_device_slo_requests_total{missed}"] == 1
    assert found["drlctl_device_decisions_total{client,1,tiny,device,ok,fp32}"] == 1
    assert found["drlctl_device_decisions_total{client,1,tiny,device+edge,deadline,fp32}"] == 1
    assert found["drlctl_device_latency_seconds_sum{}"] == pytest.approx(0.03)
    buckets = [
        found[f"drlctl_device_latency_seconds_bucket{{{bound}}}"] for bound in LATENCY_BOUNDS_S
    ]
    assert buckets == [float(bound >= 0.03) for bound in LATENCY_BOUNDS_S]


def test_clients_cannot_make_labels_without_limit() -> None:
    """However many kinds of decisions they choose, every request counts."""
    ended = EndedRequests()
    for exit in range(2 * MAX_KINDS):
        plan = Plan(
            decision=decision((0, 0), exit),
            losses="",
            top=CLOUD,
            has_stages=(False, False, True),
            reference_s=(0.0, 0.0, 0.1),
        )
        ended.add(plan, "client", "ok", 0.1)

    counted = ended.decisions()
    assert len(counted) == MAX_KINDS + 1
    assert sum(one.num_requests for one in counted) == 2 * MAX_KINDS


def test_names_follow_the_conventions() -> None:
    """Base units at the end, `_total` for counters only, and a meaning for each."""
    for metric in NODE_METRICS:
        assert re.fullmatch(r"drlctl_(node|device)_[a-z_]+", metric.name)
        assert metric.name.endswith("_total") == (metric.kind == "counter")
        assert not re.search(r"_(ms|kb|mb|percent)\b", metric.name)
        assert metric.meaning


def test_every_metric_has_values() -> None:
    """On a device with an edge above it."""
    health, drift = NodeHealth(), (Drift(part="edge", expected_s=0.01, measured_s=0.02),)
    health.update(
        msgspec.structs.replace(
            served_device().status(0, 1.5),
            goals=(GoalView("in_time", "met", 0.9, 1.0),),
            drift=drift,
            policy=PolicyView(digests={"tiny": "a"}, controller="connected"),
        )
    )
    names = {
        family.name
        for family in text_string_to_metric_families(health.exposition().decode())
        if family.samples
    }

    # It has no model files.
    expected = {metric.name.removesuffix("_total") for metric in NODE_METRICS} - {
        "drlctl_node_model_loaded"
    }
    assert expected <= names


def test_a_node_without_an_upstream_node_has_no_link() -> None:
    """And one that has lost it says so."""
    assert "drlctl_node_upstream_up{}" not in samples(health_of(make_node("cloud", upstream=False)))
    edge = make_node("edge")
    assert samples(health_of(edge, 0.7))["drlctl_node_upstream_up{}"] == 1
    edge.node.peers.up.mark_lost("test")  # type: ignore[union-attr]
    assert samples(health_of(edge, 0.8))["drlctl_node_upstream_up{}"] == 0


def test_every_event_is_counted_somewhere() -> None:
    """The list of events has no name that the nodes do not use."""
    text = "\n".join(
        path.read_text()
        for folder in ("node", "core", "inference")
        for path in (RUNTIME / folder).rglob("*.py")
    )
    known = {name.removeprefix("cache_").removeprefix("refused_") for name in EVENTS}
    assert [name for name in known if not re.search(rf"\b{name}\b", text)] == []


def test_health_follows_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Starting: live, not ready. Running: both. Stopping: not ready. Hanging: neither."""

    def state(health: NodeHealth) -> tuple[bool, bool]:
        return health.live(), health.ready()

    health = NodeHealth()
    assert state(health) == (True, False)
    assert b"drlctl_" not in health.exposition()
    report: StatusReport = make_node().status(0, 1.0)
    health.update(report)
    assert state(health) == (True, True)
    now_s = health._updated_at_s
    monkeypatch.setattr("drlctl.monitoring.node_metrics.time.monotonic", lambda: now_s + LIVE_S)
    assert state(health) == (False, False)
    health.update(report)
    assert state(health) == (False, False), "a scrape is no sign of life"
    health.beat()
    assert state(health) == (True, True)


@pytest.mark.long
@pytest.mark.live
def test_a_node_serves_its_pages(running: DaemonProcess) -> None:
    """From its start until it ends."""
    with run_joined(running, "edge", "--http", "127.0.0.1:0") as edge:
        http = edge.ready["http"]
        until(lambda: page(http + "/readyz")[0] == 200)
        assert page(http + "/livez")[0] == 200
        assert json.loads(page(http + "/status")[1])["tier"] == "edge"
        metrics = page(http + "/metrics")[1]
        assert all(
            f'drlctl_node_requests_total{{result="{result}"}} 0.0' in metrics for result in RESULTS
        )
        assert "process_cpu_seconds_total" in metrics
        assert edge.stop(RESPONSE_LIMIT_S) == 0


def test_a_name_cannot_add_a_metric() -> None:
    """Quotes and line breaks stay inside their label."""
    name = 'x"} 1\nforged 1\\'
    health = NodeHealth()
    health.update(msgspec.structs.replace(make_node().status(0, 1.0), name=name))
    families = {
        family.name: family
        for family in text_string_to_metric_families(health.exposition().decode())
    }
    assert "forged" not in families
    assert families["drlctl_node_info"].samples[0].labels["name"] == name
