"""A site of real processes on this host, made with the commands of docs/deploy/machines.md."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from drlctl.client.client import Client
from drlctl.operate.founding import issue_token
from drlctl.runtime.errors import DrlctlError, PeerLost
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.transport.addresses import parse_port
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.machine import ensure_own_key, join
from drlctl.site.members import read_members
from drlctl.site.releases import ReleaseFolder
from drlctl.site.tokens import Token
from tests.support.live.processes import run_cli, until
from tests.support.live.sites import (
    LIMIT_S,
    NO_IMAGE_CODECS,
    SEVEN,
    computes,
    environment,
    free_address,
    running,
)


def test_a_site_refuses_a_network_with_random_weights(tmp_path: Path) -> None:
    """A user's file resnet.onnx keeps its ending as a model's name, so it is easy to name the zoo's
    network instead.
    """
    with running(tmp_path, "init", "resnet") as init:
        assert init.wait(LIMIT_S) != 0
    assert "has random weights" in (tmp_path / "log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("is_of_this_site", [True, False])
def test_an_unknown_token_does_not_wait_for_the_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_of_this_site: bool
) -> None:
    monkeypatch.setattr("drlctl.site.machine.REPLY_TIMEOUT_S", 3600.0)
    monkeypatch.setattr("drlctl.site.machine.GLANCE_S", 0.0)
    monkeypatch.setattr("drlctl.runtime.transport.guard.HANDSHAKE_S", 0.0)
    own = ensure_own_key(tmp_path / "site")
    controller = bytes.fromhex((own if is_of_this_site else OwnKey(generate_seed())).public)
    with (
        Context(str(tmp_path / "site" / "keys")) as context,
        contextlib.closing(context.open_router()) as router,
    ):
        token = Token(
            "device",
            controller,
            ("127.0.0.2", "127.0.0.1"),
            parse_port(router.address),
            generate_seed(),
        )
        with pytest.raises(
            PeerLost, match=r"of 127\.0\.0\.1 is open, but no controller there knows this token"
        ):
            join(tmp_path / "machine", token, "pi")


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.usefixtures("digits_model")
def test_machines_join_serve_without_the_controller_and_are_removed(tmp_path: Path) -> None:
    edge, cloud, device = (tmp_path / name for name in ("edge", "cloud", "device"))
    address = free_address()
    own = ("--listen", free_address(), "--node-listen", free_address(), "--http", "127.0.0.1:0")
    with contextlib.ExitStack() as stack:
        init = stack.enter_context(
            running(edge, "init", "digits-cnn", "--set", NO_IMAGE_CODECS, "--name", "box", *own)
        )
        assert init.stdout is not None
        lines = (line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
        for_device, for_cloud = next(lines), next(lines)
        joining = ("join", for_device, "--name", "pi", "--listen", address, "--http", "")
        first_start = stack.enter_context(running(device, *joining))
        client = stack.enter_context(Client(address))
        until(lambda: computes(client, "fp32 x2 d2-e7"), LIMIT_S)
        until(lambda: "digits-cnn on pi: SLO 2 s" in (device / "log").read_text(), LIMIT_S)

        stack.enter_context(
            running(cloud, "join", for_cloud, "--name", "big", "--listen", free_address())
        )
        until(lambda: computes(client, "fp32 x2 d2-e5"), LIMIT_S)
        status = json.loads(run_cli("status", "--json", env=environment(edge)).stdout)
        assert [node["name"] for node in status["processes"]["controller"]["rollout"]["nodes"]] == [
            "pi",
            "box",
            "big",
        ]
        assert "refused a connection" not in (edge / "log").read_text()

        assert run_cli("token", "revoke", "--member", "big", env=environment(edge)).returncode == 0
        until(lambda: not computes(client, "fp32 x2 d2-e5"), LIMIT_S)
        assert computes(client, "fp32 x2 d2-e7")
        assert "starts again" not in (edge / "log").read_text()
        until(
            lambda: "cannot connect" not in run_cli("status", env=environment(edge)).stdout, LIMIT_S
        )
        assert "prediction  7" in run_cli("infer", str(SEVEN), env=environment(device)).stdout
        assert (
            "send them from a device" in run_cli("infer", str(SEVEN), env=environment(edge)).stderr
        )

        thief = run_cli("join", for_device, env=environment(tmp_path / "thief"))
        assert (thief.returncode, "was used by pi" in thief.stderr) == (65, True), thief.stderr

        assert run_cli("token", "revoke", "--member", "pi", env=environment(edge)).returncode == 0
        status = json.loads(run_cli("status", "--json", env=environment(edge)).stdout)
        assert [node["name"] for node in status["processes"]["controller"]["rollout"]["nodes"]] == [
            "box",
        ]
        until(lambda: "was removed" in (device / "log").read_text(), LIMIT_S)
        until(lambda: not computes(client, "fp32 x2 d2-e7"), LIMIT_S)

        first_start.kill()
        first_start.wait()
        token = json.loads(run_cli("token", "new", "--json", env=environment(edge)).stdout)["token"]
        second_start = stack.enter_context(running(device, "join", token, *joining[2:]))
        until(lambda: computes(client, "fp32 x2 d2-e7"), LIMIT_S)

        for process in (init, second_start):
            process.kill()
            process.wait()
        third_start = stack.enter_context(running(device, "join"))
        until(lambda: computes(client, "fp32 x2 d7-e7"), LIMIT_S)
        assert run_cli("down", env=environment(device)).returncode == 0
        assert third_start.poll() == 0


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.usefixtures("digits_model")
def test_a_device_of_a_site_takes_the_direct_route_to_the_cloud(tmp_path: Path) -> None:
    edge, cloud, device = (tmp_path / name for name in ("edge", "cloud", "device"))
    address = free_address()
    own = (
        "--listen",
        free_address(),
        "--node-listen",
        free_address(),
        "--http",
        "127.0.0.1:0",
        "--set",
        "topology.cloud_uplink.emulated=false",
    )
    with contextlib.ExitStack() as stack:
        init = stack.enter_context(
            running(edge, "init", "digits-cnn", "--set", NO_IMAGE_CODECS, "--name", "box", *own)
        )
        assert init.stdout is not None
        lines = (line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
        stack.enter_context(
            running(device, "join", next(lines), "--name", "pi", "--listen", address, "--http", "")
        )
        stack.enter_context(
            running(cloud, "join", next(lines), "--name", "big", "--listen", free_address())
        )
        client = stack.enter_context(Client(address))

        def routes() -> set[tuple[str, str]]:
            with (
                contextlib.suppress(DrlctlError),
                Context() as context,
                Session(context, address) as session,
            ):
                return {(route.edge, route.state) for route in session.status().routes}
            return set()

        until(lambda: routes() == {("box", "in use"), ("big", "in use")}, LIMIT_S)
        init.terminate()
        until(lambda: ("box", "does not answer") in routes(), LIMIT_S)
        assert computes(client, "fp32 x2 d2-e2")
        assert "refused" not in (cloud / "log").read_text()


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.usefixtures("digits_model")
def test_a_copied_image_joins_and_outlasts_a_cloud_and_the_controllers_address(
    tmp_path: Path,
) -> None:
    first = tmp_path / "first"
    address, controller, edge = free_address(), free_address(), free_address()
    own = (
        "--listen",
        controller,
        "--node-listen",
        edge,
        "--http",
        "127.0.0.1:0",
        "--address",
        "127.0.0.1",
        "--address",
        "127.0.0.3",
    )
    with contextlib.ExitStack() as stack:

        def start(name: str, *arguments: str) -> subprocess.Popen[str]:
            process = stack.enter_context(running(tmp_path / name, *arguments))
            assert process.stdout.readline(), (tmp_path / name / "log").read_text()
            return process

        init = start("first", "init", "digits-cnn", "--set", NO_IMAGE_CODECS, *own)
        tokens = {
            tier: issue_token(first / "site", tier, 600, 2)[0] for tier in ("device", "cloud")
        }
        image = (
            "join",
            tokens["device"],
            "--image",
            "--name",
            "pi",
            "--listen",
            address,
            "--http",
            "",
        )
        assert run_cli(*image, env=environment(tmp_path / "card")).returncode == 0
        shutil.copytree(tmp_path / "card", tmp_path / "copy")
        start("card", "join", "--listen", free_address()).kill()
        start("copy", "join")
        assert [one.name for one in read_members(first / "site").machines[1:]] == ["pi", "pi-2"]
        assert not (tmp_path / "copy/machine/first-boot.json").exists()

        client = stack.enter_context(Client(address))
        clouds = [
            start(name, "join", tokens["cloud"], "--listen", free_address())
            for name in ("one", "two")
        ]
        until(lambda: computes(client, "fp32 x2 d2-e5"), LIMIT_S)
        clouds[0].kill()
        clouds[0].wait()
        until(lambda: computes(client, "fp32 x2 d2-e5"), LIMIT_S)

        init.terminate()
        init.wait()
        start(
            "first",
            "init",
            "--listen",
            controller.replace("0.0.1:", "0.0.3:"),
            "--node-listen",
            edge.replace("0.0.1:", "0.0.3:"),
        )
        until(lambda: computes(client, "fp32 x2 d2-e5"), 2 * LIMIT_S)
        until(lambda: ReleaseFolder(first / "site").state().view.num_nodes == 3, 2 * LIMIT_S)
