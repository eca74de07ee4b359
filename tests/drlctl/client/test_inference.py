"""The device that `drlctl infer` sends an image to."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.client.inference import get_served_model, list_latency_steps, parse_decision
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidDecision, InvalidInput, UnknownModel
from drlctl.runtime.messages import Breakdown, Decision, Outcome, StatusReport, Tier

ADDRESS = "tcp://127.0.0.1:5555"


def report(tier: Tier, *models: str) -> StatusReport:
    """A status report of a node at ADDRESS."""
    return StatusReport(
        request_id=1,
        name=f"{tier}-1",
        tier=tier,
        pid=1,
        emulated=False,
        telemetry=(),
        links=(),
        counters={},
        models=models,
    )


def test_the_first_model_of_a_device_is_asked() -> None:
    """By default, `infer` uses the device's first model."""
    assert get_served_model(report("device", "one", "two"), ADDRESS) == "one"


def test_nodes_without_a_response_are_refused() -> None:
    """A device without models and a node that is no device raise errors that name them."""
    with pytest.raises(UnknownModel, match=f"the device at {ADDRESS} serves no model"):
        get_served_model(report("device"), ADDRESS)
    with pytest.raises(InvalidInput, match="is 'edge-1', a node of the edge"):
        get_served_model(report("edge", "one"), ADDRESS)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "fp32",
        "fp32 x1",
        "fp32/1,2/0",
        "fp32 x0 d-1-e2",
        "fp32 x1 d5-e2",
        "fp32 x9 d1-e2",
        "fp32 x2 d1-e2 zip",
    ],
)
def test_a_decision_that_cannot_be_is_refused(digits_model: Path, text: str) -> None:
    """Malformed decisions, and those that the model cannot execute, are refused."""
    with pytest.raises(InvalidDecision):
        parse_decision(text, load_manifest(digits_model))


def test_a_decision_is_read_as_it_is_printed(digits_model: Path) -> None:
    """With an exit by confidence and a codec too."""
    manifest = load_manifest(digits_model)
    for early_exit, codec in ((False, "identity"), (True, "int8+zstd")):
        decision = Decision(
            model=manifest.model,
            variant="int8",
            cuts=(2, 5),
            exit=1,
            early_exit=early_exit,
            codec=codec,
        )
        assert parse_decision(decision.label(), manifest) == decision


def test_an_unknown_variant_is_named(digits_model: Path) -> None:
    """The error for an unknown variant lists the existing ones."""
    with pytest.raises(UnknownModel, match="int8"):
        parse_decision("fp8 x2 d1-e2", load_manifest(digits_model))


def test_parts_are_in_the_order_of_the_path() -> None:
    """The steps of a breakdown are in the order of the request's path, without those that took no
    time.
    """
    breakdown = Breakdown(
        client_s=0.1, compute_s=(0.2, 0.3, 0.0), transfer_s=(0.4, 0.0), postprocess_s=0.5
    )
    named = list_latency_steps(Outcome(request_id=1, status="ok", breakdown=breakdown))
    assert named == [
        ("client", 0.1),
        ("device compute", 0.2),
        ("uplink transfer", 0.4),
        ("edge compute", 0.3),
        ("postprocess", 0.5),
    ]
    assert sum(seconds for _, seconds in named) == pytest.approx(breakdown.total_s())
