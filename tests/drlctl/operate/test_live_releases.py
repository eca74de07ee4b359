"""A site's releases from its folder to the replies of live nodes, with keys."""

from __future__ import annotations

import contextlib
import io
import json
import urllib.request
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

from drlctl.agents.device.device_policy import PolicyLoader
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.client.client import Client
from drlctl.frontends.http.frontend import HttpFrontend
from drlctl.monitoring.http_status import PagesConfig
from drlctl.monitoring.node_metrics import NodeHealth
from drlctl.operate import site_move
from drlctl.operate.founding import prepare_site
from drlctl.operate.releasing import RolloutEnd, find_rollout_end
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.release import Release, ReleasedMove
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.core.events import LoadRelease
from drlctl.runtime.energy.model import ComputePower
from drlctl.runtime.errors import DrlctlError, InvalidBundle, InvalidInput, InvalidRelease, PeerLost
from drlctl.runtime.keys.keyring import Keyring, make_keys
from drlctl.runtime.messages import DevicesQuery, DevicesReport, ReleaseRef, RolloutView
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.releases import Releases
from drlctl.runtime.node.process import NodeLoop
from drlctl.runtime.node.release_record import ReleaseRecord
from drlctl.runtime.node.workers import memory_plan, provision, release_loader
from drlctl.runtime.node.workers.provision import Provision
from drlctl.runtime.node.workers.release_loader import ReleaseLoader
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.members import edit_members
from drlctl.site.releases import NUM_KEPT, Order, ReleaseFolder, RolloutState, order_rollback
from drlctl.site.site_config import read_site_scenario
from tests.support.live.cli import RunHere
from tests.support.live.keys import allow
from tests.support.live.node_thread import serving
from tests.support.live.processes import daemon, run_joined, until
from tests.support.live.sites import NO_IMAGE_CODECS
from tests.support.models.onnx_files import COLOURS, PLAIN, paint, write
from tests.support.models.versions import Built
from tests.support.policies.bundles import pretrained_bundle

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path: Path, versions: tuple[Built, Built]) -> Path:
    make_keys(tmp_path / "site" / "keys")
    publish(tmp_path / "site", [versions[0].folder], [ModelPolicy(versions[0].bundle)])
    return tmp_path / "site"


def joined(
    site: Path,
    tier: str,
    controller: str,
    upstream: str = "",
    *,
    name: str = "",
    frontend: HttpFrontend | None = None,
    **more: Any,
) -> contextlib.AbstractContextManager[NodeLoop]:
    config = NodeConfig(
        name=name or tier,
        tier=tier,
        keys=str(site / "keys"),
        controller=controller,
        upstream=upstream,
        store_dir=str(site.parent / tier),
        **more,
    )
    return serving(config, PolicyLoader(config), frontend)


def red_image() -> bytes:
    Image.new("RGB", (40, 40), "red").save(file := io.BytesIO(), "png")
    return file.getvalue()


@pytest.mark.long
@pytest.mark.live
@pytest.mark.timed
def test_clients_follow_a_release_and_its_rollback_and_a_node_starts_without_the_controller(
    site: Path, versions: tuple[Built, Built], run_here: RunHere
) -> None:
    old, new = versions
    right = {(old.version, "c"), (new.version, "x")}
    keys = site / "keys"
    with contextlib.ExitStack() as stack:
        controller = stack.enter_context(daemon(site))
        edge = stack.enter_context(joined(site, "edge", controller.address))
        frontend = stack.enter_context(
            contextlib.closing(HttpFrontend(PagesConfig(address="127.0.0.1:0"), NodeHealth()))
        )
        device = stack.enter_context(
            joined(site, "device", controller.address, edge.address, frontend=frontend)
        )
        busy, idle = (stack.enter_context(Client(device.address, keys=keys)) for _ in range(2))
        replies: list[tuple[str, str | None]] = []

        def ask() -> None:
            reply = busy.infer(red_image(), deadline_s=30.0)
            with urllib.request.urlopen(
                f"{frontend.address}/v2/models/net/infer?deadline_s=30", red_image()
            ) as response:
                over_http = json.load(response)

            replies.extend(
                [
                    (reply.version, reply.prediction),
                    (over_http["model_version"], over_http["prediction"]),
                ]
            )

        def has_asked_and_runs(number: int) -> bool:
            ask()
            view = ReleaseFolder(site).state().view
            return view.present == number and not view.behind

        assert (
            idle.infer(np.zeros((1, 3, 16, 16), np.float32), deadline_s=30.0).version == old.version
        )
        publish(site, [new.folder], [ModelPolicy(new.bundle)], "direct")
        until(lambda: has_asked_and_runs(2), 60.0)
        assert (replies[0], replies[-1], set(replies)) == (
            (old.version, "c"),
            (new.version, "x"),
            right,
        )
        assert (
            idle.infer(
                red_image(),
                deadline_s=30.0,
                decision=f"fp32 x0 d0-e{load_manifest(new.folder).num_stages}",
            ).prediction
            == "x"
        )
        with pytest.raises(InvalidInput):
            busy.infer(red_image(), version=old.version)

        done = run_here("rollback", "--site", str(site), cwd=site)
        assert (done.returncode, done.stdout.splitlines()[-1]) == (
            0,
            "release 1 runs on 2 of 2 connected nodes",
        )
        assert (
            busy.infer(np.zeros((1, 3, 16, 16), np.float32), deadline_s=30.0).version == old.version
        )
        ask()
        assert replies[-2:] == [(old.version, "c")] * 2
        assert run_here("rollback", "--site", str(site), cwd=site).returncode == 65
    with (
        joined(site, "device", controller.address) as device,
        Client(device.address, keys=keys) as client,
    ):
        assert client.infer(red_image(), deadline_s=30.0).prediction == "c"


@pytest.mark.long
@pytest.mark.live
def test_the_canary_withdraws_a_model_that_fails_on_real_requests(
    site: Path, tmp_path: Path
) -> None:
    """It passes its build, but reads beyond a table if an image is red."""
    steps = (
        "shade = MatMul(rgb, redness)  place = Cast<to = 7>(shade)  bias = Gather(table, place)  y"
        " = Add(rgb, bias)"
    )
    weights = {
        "redness": np.array([[1.5], [-0.5], [-0.5]], np.float32),
        "table": np.ones(1, np.float32),
    }
    file = write(
        tmp_path,
        f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  {steps} }}",
        None,
        **weights,
    )
    options = ModelOptions(
        data=paint(tmp_path, a="maroon", b="lime", c="blue"),
        variants=("fp32",),
        settings=Settings(**PLAIN),
    )
    broken = build_spec(add_spec(str(file), options), tmp_path)
    with (
        daemon(site) as controller,
        joined(site, "device", controller.address) as device,
        Client(device.address, keys=site / "keys") as client,
    ):
        policies = [ModelPolicy(pretrained_bundle(broken))]
        _, order = publish(site, [broken], policies, "trial", force=True)

        def ask() -> RolloutEnd | None:
            with contextlib.suppress(DrlctlError):
                client.infer(red_image(), deadline_s=30.0)
            return find_rollout_end(order, ReleaseFolder(site).state(), is_patient=False)

        until(lambda: ask() is not None, 60.0)
        end = ask()
    assert end is not None
    assert (end.result, end.rollout.present) == ("withdrawn", 1)
    assert "requests fail" in end.reason


@pytest.mark.live
def test_a_node_takes_models_only_from_its_site_and_fetches_a_damaged_file_again(
    site: Path,
) -> None:
    keys, store = site.parent / "keys", site.parent / "store"
    make_keys(keys)
    prepare_site(site)
    with edit_members(site) as members:
        members.add("edge", Keyring(keys).own.public, "edge")
    file = ReleaseFolder(site).read(1).file
    job = LoadRelease(
        ref=ReleaseRef(number=1, sha256=file.sha256, num_bytes=file.num_bytes, max_drift=2.0)
    )
    with daemon(site) as controller, Context(str(keys)) as context:

        def error() -> str:
            config = NodeConfig(
                name="edge",
                tier="edge",
                keys=str(keys),
                controller=controller.address,
                store_dir=str(store),
            )
            with (
                contextlib.closing(WorkerSupervisor(config)) as workers,
                contextlib.closing(
                    ReleaseLoader(config, context, Provision(config, workers), None, lambda: None)
                ) as loader,
            ):
                loader.submit(job)
                until(lambda: bool(loader.done), 30.0)
                return loader.done[0].error

        allow(keys, "site", Keyring(site / "keys").own.public, ("trainer",))
        assert "no trusted key has signed" in error()
        allow(keys, "site", Keyring(site / "keys").own.public, ("operator",))
        assert error() == ""
        for path in store.iterdir():
            path.write_bytes(b"damaged")
        assert error() == ""


@pytest.mark.long
@pytest.mark.live
def test_a_move_is_a_release_that_survives_a_restart_and_can_be_rolled_back(
    site: Path, run_here: RunHere, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.ExitStack() as stack:
        controller = stack.enter_context(daemon(site))
        context = stack.enter_context(Context(str(site / "keys")))
        yard = stack.enter_context(joined(site, "edge", controller.address, name="yard"))

        def moved_to(edge: NodeLoop) -> str | None:
            with Session(context, edge.address) as session:
                return session.status().moved_to

        with joined(site, "edge", controller.address, name="hall") as hall:
            device = stack.enter_context(
                joined(
                    site, "device", controller.address, hall.address, other_edges=(yard.address,)
                )
            )
            with Session(context, hall.address) as session:
                until(
                    lambda: (
                        session.ask(DevicesQuery(request_id=1), DevicesReport)[0].num_devices == 1
                    ),
                    30.0,
                )
            monkeypatch.setattr(
                site_move,
                "find_edge_address",
                lambda _, name: {"hall": hall, "yard": yard}[name].address,
            )
            moved = site_move.move_in_site(site, "hall", "yard", 30.0, lambda _: None)
            assert (moved.num_moved, moved.num_staying) == (1, 0)
            assert ReleaseFolder(site).state().view.label.endswith("hall moved to yard")
        with (
            joined(site, "edge", controller.address, name="hall") as hall,
            Session(context, device.address) as session,
        ):
            assert (moved_to(hall), moved_to(yard)) == (yard.address, None)
            assert [edge.name for edge in session.status().edges if edge.state == "in use"] == [
                "yard"
            ]
            assert run_here("rollback", "--no-wait", "--site", str(site), cwd=site).returncode == 0
            until(lambda: moved_to(hall) is None, 30.0)


@pytest.mark.live
def test_a_device_decides_and_reports_with_the_power_that_it_has_measured(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hungry = ComputePower(busy_watts=1e9, idle_watts=0)
    call = WorkerSupervisor.call
    monkeypatch.setattr(
        WorkerSupervisor, "call", lambda *arguments: replace(call(*arguments), power=hungry)
    )
    with (
        daemon(site) as controller,
        joined(site, "device", controller.address, measures_power=True) as device,
        Client(device.address, keys=site / "keys") as client,
    ):
        outcome = client.infer(red_image(), deadline_s=30.0).outcome
        assert outcome.energy_joules >= 0.99e9 * outcome.breakdown.compute_s[0] > 0
        assert (
            device.machine.node.get_feature(Releases)
            .present.policies["net"]
            .fallback.cost_model.compute_power
            == hungry
        )


def test_later_releases_keep_a_move_until_its_edge_is_the_target_of_another(
    site: Path, versions: tuple[Built, Built]
) -> None:
    folder = ReleaseFolder(site)

    def carried_out(release: Release, order: Order) -> list[tuple[str, str]]:
        folder.save(RolloutState(order_id=order.id, view=RolloutView(present=release.number)))
        return [(move.source, move.target) for move in release.moves]

    def order_move(source: str, target: str) -> tuple[Release, Order]:
        return publish(
            site,
            mode="direct",
            move=ReleasedMove(
                source=source, source_key="key", target=target, target_address=f"tcp://{target}:1"
            ),
        )

    assert carried_out(*order_move("hall", "yard")) == [("hall", "yard")]
    waiting = publish(site, [versions[1].folder], [ModelPolicy(versions[1].bundle)])
    with pytest.raises(InvalidRelease, match="release 3 is being rolled out"):
        order_move("shed", "yard")
    assert carried_out(*waiting) == [("hall", "yard")]
    assert (
        waiting[0].find_move_address("hall", "key"),
        waiting[0].find_move_address("hall", "another key"),
    ) == ("tcp://yard:1", None)
    assert carried_out(*order_move("shed", "yard")) == [("hall", "yard"), ("shed", "yard")]
    assert carried_out(*order_move("yard", "hall")) == [("shed", "yard"), ("yard", "hall")]


def test_a_release_needs_a_policy_for_its_version_and_old_ones_are_removed(
    site: Path, versions: tuple[Built, Built]
) -> None:
    old, new = versions
    folder = ReleaseFolder(site)
    with pytest.raises(InvalidBundle, match=f"got version {new.version}"):
        publish(site, [new.folder], [ModelPolicy(old.bundle)])
    for _ in range(NUM_KEPT + 1):
        publish(site, [new.folder], [ModelPolicy(new.bundle)])
    assert folder.numbers() == list(range(3, NUM_KEPT + 3))
    assert not folder.store.read(list_stored_files(load_manifest(old.folder))[0].sha256)
    folder.check_files(folder.read(3))


@pytest.mark.long
def test_a_release_removes_a_model(site: Path, digits_model: Path, run_here: RunHere) -> None:
    def release(*arguments: str) -> str:
        """The models of the new release, and that of its policy; or else the error."""
        done = run_here("release", *arguments, "--no-wait", "--site", str(site), cwd=site)
        if done.returncode:
            return done.stderr
        folder = ReleaseFolder(site)
        made = folder.read(folder.find_present()).release
        return f"{' '.join(made.versions)}: {' '.join(made.policies)}"

    assert release(str(digits_model), "--set", NO_IMAGE_CODECS) == "net digits-cnn: net digits-cnn"
    assert release("--remove", "digits-cnn") == "net: net"
    assert "unknown model of the site 'digits-cnn'" in release("--remove", "digits-cnn")
    assert "a release needs a model" in release("--remove", "net")
    assert "a removal has no canary" in release(str(digits_model), "--remove", "net")
    assert release(str(digits_model), "--remove", "net", "--no-canary") == "digits-cnn: digits-cnn"


def test_a_changed_release_is_refused(site: Path) -> None:
    path = site / "releases" / "1.json"
    signers = Keyring(site / "keys").read_signers()
    assert ReleaseFolder(site).read(1, signers).release.number == 1
    path.write_bytes(path.read_bytes().replace(b'"chooser":""', b'"chooser":"random"'))
    (site / "releases/1.spare").unlink()
    with pytest.raises(InvalidRelease, match="was changed"):
        ReleaseFolder(site).read(1, signers)


def test_a_rule_stays_for_a_new_version_until_the_owner_names_another(
    site: Path, versions: tuple[Built, Built], run_here: RunHere
) -> None:
    def release(*arguments: str) -> str:
        done = run_here("release", *arguments, "--no-wait", "--site", str(site), cwd=site)
        folder = ReleaseFolder(site)
        return (
            done.stderr
            if done.returncode
            else folder.read(folder.find_present()).release.policies["net"].policy_spec
        )

    assert release("--policy", "edge-only") == release(str(versions[1].folder)) == "edge-only"
    assert "did you mean 'greedy'" in release("--policy", "gredy")
    assert "cannot read the policy" in release("--policy", "absent.zip")
    assert "give another policy" in release("--set", "workload.max_similarity=0")
    assert release("--policy", "pretrained") == ""


@pytest.mark.long
@pytest.mark.timed
def test_each_model_is_decided_by_its_own_policy_without_the_controller(
    site: Path, digits_model: Path
) -> None:
    (site.parent / "own.py").write_text(
        "from drlctl.agents.heuristics import HEURISTICS\nmake = HEURISTICS['edge-only']"
    )
    own = f"{site.parent}/own.py:make"
    policy_specs = {"net": "device-only", "digits-cnn": identify_code(own)}
    publish(
        site,
        [digits_model],
        policy_specs=policy_specs,
        settings=["topology.decision_budget_s=10", NO_IMAGE_CODECS],
    )
    with (
        daemon(site) as controller,
        run_joined(controller, "edge"),
        run_joined(controller, "device", "--allow-policy", own) as device,
        Client(str(device.ready["address"])) as client,
    ):

        def ask(model: str) -> tuple[str, bool]:
            outcome = client.infer(red_image(), model=model, deadline_s=30.0).outcome
            return outcome.decided_by, outcome.link_bytes[0] > 0

        def is_offloaded() -> bool:
            with contextlib.suppress(PeerLost):  # `edge-only` fails until the edge is connected
                return ask("digits-cnn") == ("policy", True)
            return False

        until(is_offloaded, 60.0)
        controller.close()
        assert [ask(model) for model in policy_specs] == [("policy", False), ("policy", True)]


@pytest.mark.live
def test_a_custom_policy_that_no_longer_starts_gives_way_to_the_pretrained_one(site: Path) -> None:
    (site.parent / "own.py").write_text(
        "from drlctl import a_name_that_an_upgrade_has_removed as make"
    )
    own = f"{site.parent}/own.py:make"
    publish(site, policy_specs={"net": identify_code(own)}, mode="direct")
    with (
        daemon(site) as controller,
        joined(site, "device", controller.address, allowed_policies=(own,)) as device,
        Client(device.address, keys=site / "keys") as client,
    ):
        assert client.infer(red_image(), deadline_s=30.0).outcome.decided_by == "policy"
        assert "does not start" in device.machine.node.get_feature(Releases).view.error


def test_a_release_warns_of_another_signature_and_its_limits_outlast_its_failure(
    site: Path, versions: tuple[Built, Built]
) -> None:
    told: list[str] = []
    new = versions[1]
    _, order = publish(
        site,
        [new.folder],
        [ModelPolicy(new.bundle)],
        "direct",
        settings=["workload.max_similarity=0"],
        tell=told.append,
    )
    assert (
        "signature of net changes from x: float32[1, 3, 16, 16] -> y: float32[1, 3] to x:"
        " float32[1, 3, 24, 24]"
    ) in told[0]
    ReleaseFolder(site).save(
        RolloutState(order_id=order.id, view=RolloutView(present=1), has_failed=True)
    )
    assert read_site_scenario(site).workload.max_similarity == 0
    order_rollback(site)
    assert read_site_scenario(site).workload.max_similarity == 1


@pytest.mark.long
@pytest.mark.live
def test_a_device_with_a_model_serves_within_its_limits_whatever_else_is_lost(
    site: Path, versions: tuple[Built, Built]
) -> None:
    store = site.parent / "device"

    def check_start(number: int, reply: str) -> None:
        with (
            joined(site, "device", controller.address) as device,
            Client(device.address, keys=site / "keys") as client,
        ):
            assert client.infer(red_image(), deadline_s=30.0).prediction == reply
            assert (
                device.machine.node.get_feature(Releases).view.present,
                device.machine.node.limits.max_similarity,
            ) == (number, 0)

    with daemon(site) as controller:
        with joined(site, "device", controller.address):
            new = versions[1]
            release, _ = publish(
                site,
                [new.folder],
                [ModelPolicy(new.bundle)],
                "direct",
                settings=["workload.max_similarity=0"],
            )
            until(lambda: ReleaseRecord(next(store.glob("*.json"))).last.number == 2, 60.0)
        policy_file = store / release.policy_files[0].sha256
        policy_file.unlink()
        with joined(site, "device", controller.address) as device:
            until(lambda: device.machine.node.get_feature(Releases).present.policies, 60.0)
    policy_file.unlink()
    check_start(2, "x")
    (store / release.models[0].manifest.sha256).unlink()
    with mock.patch.object(ReleaseLoader, "_ask_for_release", side_effect=PeerLost):
        check_start(1, "c")


@pytest.mark.long
@pytest.mark.live
@pytest.mark.parametrize("is_http", [False, True])
def test_the_canary_withdraws_a_model_that_does_not_take_the_clients_tensors(
    site: Path, versions: tuple[Built, Built], *, is_http: bool
) -> None:
    body = json.dumps(
        {"inputs": [{"name": "x", "shape": [1, 3, 16, 16], "datatype": "FP32", "data": [0] * 768}]}
    ).encode()
    with (
        daemon(site) as controller,
        contextlib.closing(
            HttpFrontend(PagesConfig(address="127.0.0.1:0"), NodeHealth())
        ) as frontend,
        joined(site, "device", controller.address, frontend=frontend) as device,
        Client(device.address, keys=site / "keys") as client,
    ):
        _, order = publish(site, [versions[1].folder], [ModelPolicy(versions[1].bundle)], "trial")

        def ask() -> RolloutEnd | None:
            if is_http:
                urllib.request.urlopen(f"{frontend.address}/v2/models/net/infer", body).close()
            else:
                client.infer(np.zeros((1, 3, 16, 16), np.float32))
            return find_rollout_end(order, ReleaseFolder(site).state(), is_patient=False)

        until(ask, 60.0)
        assert "rolled back: its requests fail" in ask().reason


@pytest.mark.long
@pytest.mark.live
def test_a_device_without_memory_serves_through_its_edge_and_loads_the_model_once_it_fits(
    site: Path, versions: tuple[Built, Built], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_plan, "SMALL_WEIGHTS_BYTES", 0)
    monkeypatch.setattr(provision, "read_free_memory_bytes", lambda: 0)
    monkeypatch.setattr(release_loader, "REFILL_PERIOD_S", 0.0)
    with contextlib.ExitStack() as stack, contextlib.ExitStack() as servers:
        controller = stack.enter_context(daemon(site))
        edge = servers.enter_context(joined(site, "edge", controller.address))
        device = stack.enter_context(joined(site, "device", controller.address, edge.address))
        client = stack.enter_context(Client(device.address, keys=site / "keys"))

        def ask() -> tuple[str | None, str]:
            try:
                reply = client.infer(red_image(), deadline_s=30.0)
            except PeerLost as exc:
                return None, str(exc).rpartition(", and ")[2]
            return reply.prediction, reply.computed_on

        until(lambda: ask() == ("c", "edge"), 60.0)
        segments = load_manifest(versions[0].folder).variants["fp32"].segments.values()
        assert not any((site.parent / "device" / file.sha256).exists() for file in segments)

        servers.close()
        until(lambda: ask() == (None, "no server is reachable"), 60.0)
        monkeypatch.setattr(provision, "read_free_memory_bytes", lambda: 1 << 30)
        until(lambda: ask() == ("c", "device"), 60.0)
