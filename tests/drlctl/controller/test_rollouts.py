"""Tests of an operator's releases at the controller: waiting for the nodes, the canary, the way
back, and a restart.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.agents.device.model_policy import REFUSAL
from drlctl.agents.learned.bundle import save_bundle
from drlctl.controller.holdings import BACK_S, GATHER_S, PATIENCE_S
from drlctl.controller.metrics import Metrics
from drlctl.controller.release_keeper import ReleaseKeeper
from drlctl.controller.roster import Sender
from drlctl.controller.supervisor import Supervisor
from drlctl.operate.founding import prepare_controller
from drlctl.releases.canary import CanaryState
from drlctl.releases.candidate import LoadedRelease
from drlctl.releases.release_source import ReleaseSource
from drlctl.runtime.messages import DeviceReport, ReleaseView
from drlctl.site.releases import ReleaseFolder, RolloutState
from tests.support.policies.bundles import make_bundle
from tests.support.policies.harness import (
    device_of,
    digest_of,
    heuristic_bundle,
    released,
    true_model,
)
from tests.support.site.supervision import hear, number_of, release_of_version, start_supervisor


def test_a_release_waits_for_every_server_but_not_for_ever_for_one_device() -> None:
    old, new = release_of_version("old"), release_of_version("new")
    supervisor = start_supervisor(old)
    hear(supervisor, 0.0, edge=old, a=old, b=old, c=old)
    supervisor.offer(new, "direct")
    for at_s in (1.0, 1000.0):
        hear(supervisor, at_s, edge=old, a=new, b=new, c=old)

    assert supervisor.view.news == f"release {number_of(new)} is being fetched: waiting for c, edge"
    for at_s, present in ((1001.0, old), (1000.0 + PATIENCE_S, old), (1001.0 + PATIENCE_S, new)):
        hear(supervisor, at_s, edge=new, a=new, b=new, c=old)
        assert supervisor.loaded is present
    assert [node.name for node in supervisor.view.behind] == ["c"]


def test_a_controller_that_has_just_started_waits_until_its_nodes_can_have_connected() -> None:
    old, new = release_of_version("old"), release_of_version("new")
    supervisor = Supervisor(old, Metrics(lambda: True))
    supervisor.offer(new, "direct")
    hear(supervisor, 0.0, a=new)
    hear(supervisor, GATHER_S / 2, edge=old)
    hear(supervisor, 2 * GATHER_S, edge=old, a=new)
    assert supervisor.loaded is old


def test_each_rollback_goes_back_one_release_and_no_node_holds_it_up() -> None:
    first, second, third = map(release_of_version, "abc")
    supervisor = start_supervisor(first)
    for loaded in (second, third):
        supervisor.offer(loaded, "direct")
        hear(supervisor, 0.0, edge=loaded)

    for at_s, loaded in ((10.0, second), (20.0, first)):
        assert supervisor.state(0).earlier[-1] == number_of(loaded)
        supervisor.offer(loaded, "back")
        hear(supervisor, at_s, edge=third)
        assert supervisor.loaded is not loaded
        hear(supervisor, at_s + BACK_S, edge=third)
        assert supervisor.loaded is loaded
    assert supervisor.state(0).earlier == ()


def test_an_order_withdraws_a_candidate() -> None:
    old, new = release_of_version("2020"), release_of_version("2021")
    supervisor = start_supervisor(old)
    supervisor.offer(new)
    supervisor.offer(old, "back")
    assert (supervisor.loaded, supervisor.make_rollout().candidate) == (old, None)
    assert "is withdrawn" in supervisor.view.news


def test_a_canary_names_the_devices_whose_requests_it_waits_for() -> None:
    supervisor = start_supervisor(release_of_version("old"))
    supervisor.offer(new := release_of_version("new"))
    for at_s in (0.0, 9.0):
        hear(supervisor, at_s, camera=new)
    assert supervisor.view.news.endswith(
        "is in canary: 0 of 12 to 72 rounds measured; waiting for requests on camera"
    )


@pytest.mark.slow
@pytest.mark.parametrize(("joules", "result"), [(0.0, "accepted"), (20.0, "rolled back")])
def test_a_canary_ends_although_the_controller_restarts_again_and_again(
    joules: float, result: str
) -> None:
    old, new = release_of_version("old"), release_of_version("new")
    supervisor = start_supervisor(old)
    harness = device_of(supervisor, b"first")
    harness.hidden_joules = lambda origin: joules * (origin.digest == digest_of(new))
    supervisor.offer(new)
    harness.run(1)
    while supervisor.view.candidate:
        assert harness.now_s < 200
        state = msgspec.json.decode(msgspec.json.encode(supervisor.state(0)), type=RolloutState)
        supervisor = Supervisor(old, Metrics(lambda: True))
        supervisor.restore(state)
        supervisor.offer(new, state.mode, msgspec.json.decode(state.canary, type=CanaryState))
        harness.exchange = device_of(supervisor, b"first").exchange
        harness.run(2.5)

    assert f"is {result}" in supervisor.view.news
    assert supervisor.loaded is (new if result == "accepted" else old)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old_error", "joules", "result"), [(0.0, 0.0, "accepted"), (0.5, 3.0, "rolled back")]
)
def test_the_errors_of_a_version_at_its_best_neither_withdraw_nor_hide_anything(
    old_error: float, joules: float, result: str
) -> None:
    def erring(name: str, error: float) -> LoadedRelease:
        model = true_model()
        model = replace(
            model,
            expected_error=(error,) * len(model.expected_error),
            objective=replace(model.objective, error=20.0),
        )
        return released(heuristic_bundle(model, made_at=name), version=name)

    new = erring("new", 0.5)
    supervisor = start_supervisor(erring("old", old_error))
    harness = device_of(supervisor, b"first")
    harness.hidden_joules = lambda origin: joules * (origin.digest == digest_of(new))
    supervisor.offer(new)
    while supervisor.view.candidate:
        assert harness.now_s < 200
        harness.run(2.5)
    assert f"is {result}" in supervisor.view.news


def test_a_policy_that_the_device_does_not_allow_is_withdrawn_also_without_a_canary() -> None:
    supervisor = start_supervisor(old := release_of_version("old"))
    hear(supervisor, 0.0, camera=old)
    supervisor.offer(released(heuristic_bundle(), "old", policy_spec="own:Rule"), "direct")
    view = ReleaseView(
        present=number_of(old), held=(number_of(old),), error=f"{REFUSAL} own:Rule is not allowed"
    )
    supervisor.read(
        Sender(b"camera"),
        DeviceReport(name="camera", emulated=False, nodes=(), links=(), ended=(), release=view),
        1.0,
    )
    assert supervisor.loaded is old
    assert supervisor.view.news.endswith(f"is withdrawn: on camera, {view.error}")


def make_site(folder: Path, num_releases: int) -> Path:
    """A site with so many releases of policies. The last one is ordered."""
    site = folder / "site"
    for seed in range(num_releases):
        save_bundle(make_bundle(seed), folder / "bundle")
        prepare_controller(site, folder / "bundle", "", "", ())
    return site


@pytest.mark.slow
def test_without_a_state_or_an_order_the_controller_starts_with_the_newest_release(
    tmp_path: Path,
) -> None:
    site = make_site(tmp_path, 2)
    for path in ReleaseFolder(site).path.glob("order.*"):
        path.unlink()
    with closing(ReleaseSource(site)) as source:
        assert number_of(source.first) == 2


@pytest.mark.slow
def test_an_order_is_taken_up_only_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loader = Mock()
    monkeypatch.setattr("drlctl.controller.release_keeper.JobThread", lambda *_: loader)
    with closing(ReleaseSource(make_site(tmp_path, 1))) as source:
        keeper = ReleaseKeeper(source, start_supervisor(source.first), lambda: None)
        keeper.check()
        assert loader.submit.call_count == 0, "the controller has started with the ordered release"
        source.folder.order(1, "direct")
        keeper.check()
        keeper.check()
        assert loader.submit.call_count == 1
