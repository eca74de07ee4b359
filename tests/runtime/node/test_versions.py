"""Tests that no node computes with another version of a request's model."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import Instruction
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.messages import (
    Decided,
    Failure,
    NodeTelemetry,
    Observation,
    Outcome,
    Pong,
    Submit,
    Tier,
    Work,
)
from drlctl.runtime.node.build import Machine
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    image,
    make_device,
    make_node,
    received,
    runs,
    sent,
    submit,
    tiny_manifest,
    work,
)

OWN = tiny_manifest().version
OTHER = "0123456789abcdef"
ON_EDGE = decision((0, 3))
IN_CLOUD = decision((0, 0))


def pong(versions: dict[Tier, str]) -> Pong:
    return Pong(
        sequence=0,
        nodes=tuple(
            NodeTelemetry(tier=tier, versions={"tiny": version})
            for tier, version in versions.items()
        ),
    )


def hear(node: Machine, versions: dict[Tier, str], at_s: float = 0.9) -> None:
    node.handle(received(pong(versions), at_s=at_s, source="up"))


def refusal(out: list[Instruction]) -> Failure | Outcome:
    """The response in instructions that neither compute nor send anything up."""
    assert not runs(out)
    assert not sent(out, "up")
    response = sent(out, "down")[-1]
    assert isinstance(response, Failure | Outcome)
    return response


@pytest.mark.parametrize(("tier", "cuts"), [("edge", (0, 3)), ("edge", (0, 0)), ("cloud", (0, 0))])
def test_work_of_another_version_is_refused(tier: Tier, cuts: tuple[int, int]) -> None:
    """The sender may not know that the node has restarted."""
    given = Work(request_id=1, decision=decision(cuts), stage=0, budget_s=1.0, version=OTHER)
    response = refusal(make_node(tier).handle(received(given, [image()], at_s=1.0)))
    assert response.status == "peer_lost"
    assert f"the {tier} has version {OWN} of tiny, expected {OTHER}" in response.message


def test_nodes_send_their_version() -> None:
    device = make_device(asks=True)
    (up,) = sent(device.handle(submit(1, 1.0, ON_EDGE)), "up")
    (observation,) = sent(device.handle(submit(2, 1.0)), "down")
    (further,) = sent(make_node().handle(work(1, 1.0, (0, 0), 0)), "up")
    assert [getattr(message, "version", "") for message in (up, observation, further)] == [OWN] * 3
    assert device.node.collect_telemetry(1.0)[0].versions == {"tiny": OWN}


@pytest.mark.parametrize(
    ("edge", "cloud", "reachable"),
    [(OWN, OWN, [True, True]), (OWN, OTHER, [True, False]), (OTHER, OWN, [False, False])],
)
def test_policies_see_another_version_as_unreachable(
    edge: str, cloud: str, reachable: list[bool]
) -> None:
    device = make_device(asks=True)
    hear(device, {"edge": edge, "cloud": cloud})
    (observation,) = sent(device.handle(submit(1, 1.0)), "down")
    assert isinstance(observation, Observation)
    assert [node.reachable for node in observation.nodes[1:]] == reachable


def test_a_clients_decision_is_refused_only_while_it_needs_another_version() -> None:
    device = make_device()
    hear(device, {"edge": OWN, "cloud": OTHER})
    response = refusal(device.handle(submit(1, 1.0, IN_CLOUD)))
    assert response.status == "peer_lost"
    assert f"the cloud has version {OTHER} of tiny, expected {OWN}" in response.message
    assert sent(device.handle(submit(2, 1.0, ON_EDGE)), "up")
    hear(device, {"edge": OWN, "cloud": OWN}, 1.01)
    assert sent(device.handle(submit(3, 1.02, IN_CLOUD)), "up")


def test_the_device_answers_if_a_policy_insists_on_another_version() -> None:
    device = make_device(fallback=lambda observation: ON_EDGE)
    hear(device, {"edge": OTHER})
    out = device.handle(submit(1, 1.0, deadline_s=0.5))
    assert not sent(out, "up")
    (outcome,) = sent(device.handle(computed(runs(out)[0].request_id, 1.0, 1.1, [LOGITS])), "down")
    assert (outcome.status, outcome.first_decision) == ("ok", ON_EDGE)


def test_the_device_answers_if_the_edge_has_restarted_with_another_version() -> None:
    device = make_device(
        fallback=lambda observation: ON_EDGE if observation.nodes[1].reachable else decision((3, 3))
    )
    (given,) = sent(device.handle(submit(1, 1.0)), "up")
    assert isinstance(given, Work)
    refused = refusal(
        make_node().handle(received(replace(given, version=OTHER), [image()], at_s=1.0))
    )
    assert runs(device.handle(received(refused, at_s=1.01, source="up")))


def test_a_client_of_another_version_is_refused() -> None:
    """It would read the response with other class names."""
    given = Submit(request_id=1, model="tiny", deadline_s=1.0, version=OTHER)
    response = refusal(make_device().handle(received(given, [image()], at_s=1.0)))
    assert response.status == "bad_input"
    assert f"has version {OWN} of tiny, but the client expects {OTHER}" in response.message


def test_a_decision_for_another_model_is_refused() -> None:
    """Although the device has that model, because the response would get the wrong class names.

    The fallback replaces a controller.
    """
    device = make_device(asks=True)
    device.node.models.use(
        [
            device.node.models.find("tiny"),
            HostedModel("second", replace(tiny_manifest(), model="second"), "2"),
        ]
    )
    foreign = replace(decision((3, 3)), model="second")
    response = refusal(device.handle(submit(1, 1.0, foreign)))
    assert (response.status, response.message) == (
        "bad_input",
        "expected a decision for 'tiny', got one for 'second'",
    )
    device.handle(submit(2, 1.0))
    (run,) = runs(device.handle(received(Decided(request_id=2, decision=foreign), at_s=1.001)))
    assert run.model == "tiny"
