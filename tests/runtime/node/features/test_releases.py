"""Tests of nodes that follow releases: two versions at once, and one for each request."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.events import (
    CancelLoad,
    ConnectionChanged,
    DropModel,
    Instruction,
    KeepRelease,
    LoadRelease,
    ModelCopied,
    ReleaseLoaded,
    Tick,
)
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.messages import (
    CanaryTurn,
    ManifestQuery,
    NodeTelemetry,
    Outcome,
    Ping,
    Pong,
    ReleaseRef,
    ReleaseView,
    Result,
    Rollout,
    Submit,
    Work,
)
from drlctl.runtime.messages.goals import DeviceGoals
from drlctl.runtime.messages.releases import MAX_TURN_REQUESTS
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.features.releases import HANDOVER_S, LINGER_S, Releases
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.core.devices import ON_DEVICE, ON_EDGE, FixedPolicy, tell_as_controller
from tests.support.core.exact_site import ExactSite
from tests.support.core.idle import NODES, run_idle
from tests.support.core.machines import (
    CONTROLLER,
    LOGITS,
    computed,
    image,
    make_device,
    make_spec,
    received,
    runs,
    sent,
    server_of,
    tiny_manifest,
)
from tests.support.core.machines import decision as make_decision

OLD = tiny_manifest()
NEW = replace(OLD, classes=tuple(f"new {name}" for name in OLD.classes))
NEW_KEY = f"tiny@{NEW.version}"
FIRST, SECOND, THIRD = (
    ReleaseRef(number=number, sha256=str(number) * 64, num_bytes=1, max_drift=2.0)
    for number in (1, 2, 3)
)
CANDIDATES_TURN = Rollout(
    present=FIRST, candidate=SECOND, turn=CanaryTurn(number=3, is_candidates=True)
)


def of_kind(kind: type, instructions: list[Instruction]) -> list[Instruction]:
    return [one for one in instructions if isinstance(one, kind)]


def loaded(
    ref: ReleaseRef, manifest: Manifest, policy: FixedPolicy | None = None, at_s: float = 1.0
) -> ReleaseLoaded:
    model = ModelCopied(key=f"tiny@{manifest.version}", manifest=manifest)
    return ReleaseLoaded(
        ref=ref, models=(model,), policies={"tiny": policy} if policy else {}, at_s=at_s
    )


def test_other_settings_are_applied_before_their_release_is_used_and_after_a_rollback() -> None:
    node = make_device(controller=CONTROLLER.decode())
    releases = node.node.get_feature(Releases)

    def finish(ref: ReleaseRef, at_s: float, **fields: object) -> list[Instruction]:
        event = replace(loaded(ref, OLD, at_s=at_s), settings=ref.number, **fields)
        return of_kind(LoadRelease, node.handle(event))

    tell_as_controller(node, Rollout(present=FIRST))
    assert finish(FIRST, 1.0) == [LoadRelease(ref=FIRST, applies_settings=True)]
    finish(FIRST, 1.0, has_applied_settings=True)

    tell_as_controller(node, Rollout(present=FIRST, candidate=SECOND))
    assert finish(SECOND, 1.0) == [], "a candidate's settings wait"
    applying = [LoadRelease(ref=SECOND, applies_settings=True)]
    assert of_kind(LoadRelease, tell_as_controller(node, Rollout(present=SECOND))) == applying

    finish(SECOND, 1.0, error="no such provider")
    assert releases.view == ReleaseView(present=1, held=(1,), error="no such provider")
    assert of_kind(LoadRelease, node.handle(Tick(at_s=9.0, memory_bytes=1))) == applying
    finish(SECOND, 9.0, has_applied_settings=True)
    assert releases.view.present == 2

    back = tell_as_controller(node, Rollout(present=FIRST))
    assert of_kind(LoadRelease, back) == [LoadRelease(ref=FIRST, applies_settings=True)]


def with_both(
    node: Machine, policies: tuple[FixedPolicy | None, FixedPolicy | None] = (None, None)
) -> Machine:
    """The node uses FIRST, and holds SECOND as the candidate."""
    assert of_kind(
        LoadRelease, tell_as_controller(node, Rollout(present=FIRST, candidate=SECOND))
    ) == [LoadRelease(ref=FIRST)]
    assert of_kind(LoadRelease, node.handle(loaded(FIRST, OLD, policies[0]))) == [
        LoadRelease(ref=SECOND)
    ]
    assert not of_kind(KeepRelease, node.handle(loaded(SECOND, NEW, policies[1]))), (
        "a candidate is not kept"
    )
    return node


def device_with_both(decision: object = ON_DEVICE) -> Machine:
    device = make_device(controller=True, max_in_flight=1000)
    return with_both(device, (FixedPolicy("a", decision), FixedPolicy("b", decision)))


def edge_with_both() -> Machine:
    edge = server_of(
        make_spec("edge"), HostedModels([OLD]), None, Downstream(), controller=CONTROLLER.decode()
    )
    edge.handle(ConnectionChanged(source="controller", peer=CONTROLLER, change="opened", at_s=1.0))
    return with_both(edge)


def ask(device: Machine, request_id: int, version: str, at_s: float = 1.0) -> list[Instruction]:
    return device.handle(
        received(
            Submit(request_id=request_id, model="tiny", deadline_s=60.0, version=version),
            [image()],
            at_s=at_s,
        )
    )


def answer(
    device: Machine, request_id: int, version: str, at_s: float = 1.0
) -> tuple[str, Outcome]:
    """The engine that computes a request, and its outcome."""
    (run,) = runs(ask(device, request_id, version, at_s))
    (outcome,) = sent(device.handle(computed(request_id, at_s, at_s, [LOGITS])), "down")
    return run.model, outcome


def give_work(edge: Machine, request_id: int, version: str, at_s: float) -> list[Instruction]:
    work = Work(request_id=request_id, decision=ON_EDGE, stage=0, budget_s=60.0, version=version)
    return edge.handle(received(work, [image()], at_s=at_s))


def second(node: Machine, at_s: float) -> list[Instruction]:
    return node.handle(Tick(at_s=at_s, memory_bytes=1))


def test_a_request_gets_the_version_that_it_names_and_hears_whose_turn_it_is() -> None:
    device = device_with_both()
    assert answer(device, 1, OLD.version)[1].next_version == ""
    tell_as_controller(device, CANDIDATES_TURN)
    (found,) = device.handle(received(ManifestQuery(request_id=1, model="tiny"), at_s=1.0))
    assert msgspec.json.decode(bytes(found.payload.frames[0]), type=Manifest).version == NEW.version
    assert (
        "tiny"
        in sent(
            device.handle(received(ManifestQuery(request_id=2, model="other"), at_s=1.0)), "down"
        )[0].message
    )
    responses = [
        answer(device, number, version)
        for number, version in enumerate((OLD.version, NEW.version, ""), start=2)
    ]
    assert [(engine, outcome.next_version) for engine, outcome in responses] == [
        ("tiny", NEW.version),
        (NEW_KEY, ""),
        (NEW_KEY, ""),
    ]
    (report,) = sent(second(device, 2.0), "controller")
    assert [(origin.digest[0], origin.turn) for origin in report.origins] == [
        ("a", None),
        ("a", None),
        ("b", 3),
        ("b", 3),
    ]
    assert report.release == ReleaseView(present=1, held=(1, 2))


def test_a_turn_ends_without_the_controller() -> None:
    device = device_with_both()
    tell_as_controller(device, CANDIDATES_TURN)
    assert [answer(device, number, "")[0] for number in range(MAX_TURN_REQUESTS + 1)] == [
        NEW_KEY
    ] * MAX_TURN_REQUESTS + ["tiny"]


def test_a_request_keeps_its_version_through_a_change_and_a_late_client_is_told_the_new_one() -> (
    None
):
    device = device_with_both(ON_EDGE)
    assert sent(ask(device, 1, OLD.version), "up")[0].version == OLD.version
    assert of_kind(KeepRelease, tell_as_controller(device, Rollout(present=SECOND))) == [
        KeepRelease(ref=SECOND)
    ]
    assert sent(ask(device, 2, OLD.version, 1.1), "up")[0].version == OLD.version, (
        "a busy client has not heard of it yet"
    )
    out = second(device, 1.0 + HANDOVER_S)
    assert [run.model for run in runs(out)] == ["tiny"], (
        "the edge is lost, and the device computes what the request began with"
    )
    (refusal,) = sent(ask(device, 3, OLD.version, 4.0), "down")
    assert (refusal.status, refusal.next_version, device.node.counters["failed_bad_input"]) == (
        "bad_input",
        NEW.version,
        0,
    )
    assert not of_kind(DropModel, second(device, 5.0 + LINGER_S)), "two requests still need it"


@pytest.mark.parametrize(("others", "is_sent"), [((), False), ((NEW.version,), True)])
def test_the_device_computes_a_version_that_the_edge_lacks(
    others: tuple[str, ...], *, is_sent: bool
) -> None:
    device = device_with_both(ON_EDGE)
    edge = NodeTelemetry(tier="edge", versions={"tiny": OLD.version}, other_versions=others)
    device.handle(received(Pong(sequence=1, nodes=(edge,)), at_s=1.0, source="up"))
    out = ask(device, 1, NEW.version)
    assert [work.version for work in sent(out, "up")] == [NEW.version] * is_sent
    assert [run.model for run in runs(out)] == [NEW_KEY] * (not is_sent)


def test_an_edge_keeps_a_version_while_a_late_device_needs_it() -> None:
    edge = edge_with_both()
    assert edge.node.collect_telemetry(1.0)[0].other_versions == (NEW.version,)
    second(edge, 1.0)
    assert (
        sent(tell_as_controller(edge, Rollout(present=SECOND)), "controller")[0].release.present
        == 2
    )
    for number in range(1, 4):
        at_s = number * (LINGER_S - 1)
        assert not of_kind(DropModel, second(edge, at_s))
        assert [run.model for run in runs(give_work(edge, number, OLD.version, at_s))] == ["tiny"]
        edge.handle(computed(number, at_s, at_s, [LOGITS]))

    assert of_kind(DropModel, second(edge, 4 * LINGER_S)) == [DropModel(key="tiny")]
    assert sent(give_work(edge, 9, OLD.version, 50.0), "down")[-1].status == "peer_lost"
    assert [run.model for run in runs(give_work(edge, 10, NEW.version, 50.0))] == [NEW_KEY]


def test_a_release_that_cannot_be_loaded_changes_nothing_and_is_tried_ever_more_rarely() -> None:
    device = make_device(controller=True, policy=FixedPolicy("a"))
    tried_at_s = []
    tell_as_controller(device, Rollout(present=SECOND))
    device.handle(ReleaseLoaded(ref=SECOND, error="no space" + "!" * 1000, at_s=1.0))
    for at_s in range(2, 200):
        if of_kind(LoadRelease, second(device, at_s)):
            tried_at_s.append(at_s)
            device.handle(ReleaseLoaded(ref=SECOND, error="no space", at_s=at_s))

    assert tried_at_s == [3, 7, 15, 31, 63, 123, 183]
    policy = device.status(0, 200.0).policy
    assert (policy.digests["tiny"], device.node.get_feature(Releases).view.error) == (
        "a" * 64,
        "no space",
    )
    assert of_kind(LoadRelease, second(device, 300.0))
    device.handle(loaded(SECOND, NEW, FixedPolicy("b"), 300.0))
    assert device.status(0, 300.0).release.error == ""


def test_a_download_that_nobody_wants_any_more_makes_way() -> None:
    edge = edge_with_both()
    tell_as_controller(edge, Rollout(present=FIRST, candidate=THIRD))
    assert of_kind(CancelLoad, tell_as_controller(edge, Rollout(present=SECOND)))
    out = edge.handle(ReleaseLoaded(ref=THIRD, error="stopped", at_s=1.0))
    assert (of_kind(LoadRelease, out), edge.node.get_feature(Releases).view.error) == (
        [LoadRelease(ref=SECOND)],
        "",
    )


@pytest.mark.parametrize(
    ("limits", "is_sent"),
    [
        (b"{}", True),
        (b'{"max_similarity": 0}', False),
        (b'{"tenant_similarities": {"": 0}}', False),
        (b"unreadable", False),
    ],
)
def test_limits_apply_before_their_release_is_loaded(limits: bytes, *, is_sent: bool) -> None:
    device = device_with_both(ON_EDGE)
    tell_as_controller(device, Rollout(present=FIRST, candidate=THIRD, limits=limits))
    assert bool(sent(ask(device, 1, ""), "up")) == is_sent


@pytest.mark.parametrize(("deadline_s", "num_misses"), [(0.001, 0), (0.99, 1), (2.0, 1)])
def test_an_impossible_deadline_does_not_count_against_the_slo(
    deadline_s: float, num_misses: int
) -> None:
    device = make_device(limits=RequestLimits(deadline_s=1.0, goals=DeviceGoals(in_time=0.99)))
    out = device.handle(
        received(Submit(request_id=1, model="tiny", deadline_s=deadline_s), [image()], at_s=1.0)
    )
    (outcome,) = sent(out + second(device, 5.0), "down")
    assert outcome.status in ("deadline", "overload")
    assert device.ledger.balance.misses.total == num_misses


@pytest.mark.parametrize(("version", "is_unfit"), [(OLD.version, True), (NEW.version, False)])
def test_an_input_that_fits_only_the_present_version_is_reported_against_the_candidate(
    version: str, *, is_unfit: bool
) -> None:
    device = device_with_both()
    tell_as_controller(device, CANDIDATES_TURN)
    submit = Submit(
        request_id=1, model="tiny", deadline_s=60.0, version=version, is_second_choice=True
    )
    device.handle(received(submit, [image()], at_s=1.0))
    device.handle(computed(1, 1.0, 1.0, [LOGITS]))
    (report,) = sent(second(device, 2.0), "controller")
    assert (report.ended[0].status, report.origins[0].turn, report.origins[0].is_unfit) == (
        "ok",
        3,
        is_unfit,
    )


def test_exactness_holds_for_requests_that_wait_for_a_credit() -> None:
    site = ExactSite(make_decision((0, 2), exit=0))
    site.request(number=4)
    site.device.node.get_feature(Releases).on_rollout(
        Rollout(limits=b'{"allowance": {"degrades": false}}'), site.clock.now_s
    )
    assert [each.exit for each in site.finish()] == [0, 0, 1, 1]


def test_a_node_decodes_no_outputs_of_a_peer() -> None:
    device = device_with_both(ON_EDGE)
    (work,) = sent(ask(device, 1, ""), "up")
    result = received(
        Result(request_id=work.request_id, client=work.client, exit=1, spans=()),
        at_s=1.0,
        source="up",
    )
    assert not sent(device.handle(replace(result, payload=pack([LOGITS], "identity+zstd"))), "down")


def test_an_idle_device_asks_its_servers_for_their_speeds_after_a_release() -> None:
    """This edge never measures the model, so the device gives up."""
    limits = msgspec.json.encode(RequestLimits(0.5))
    device = make_device(controller=True)
    tell_as_controller(device, Rollout(present=FIRST, limits=limits))
    device.handle(loaded(FIRST, OLD, FixedPolicy("a")))
    run_idle(device, 1.0, 125.0)
    tell_as_controller(device, Rollout(present=SECOND, limits=limits), 125.0)
    device.handle(loaded(SECOND, NEW, FixedPolicy("b"), 125.0))

    def count_pings(seconds: range) -> int:
        messages = []
        for second in seconds:
            messages += sent(device.handle(Tick(at_s=second, memory_bytes=1)), "up")
            device.handle(received(Pong(sequence=0, nodes=NODES), at_s=second, source="up"))
        return sum(isinstance(message, Ping) for message in messages)

    assert count_pings(range(126, 150)) > 5
    assert count_pings(range(150, 175)) == 0
