"""Tests of the controller daemon as a process."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
import psutil
import pytest

from drlctl.agents.learned.bundle import pack_bundle, save_bundle
from drlctl.operate.founding import prepare_controller, prepare_node
from drlctl.runtime.keys.keyring import Keyring, make_keys
from drlctl.runtime.messages import (
    ControllerReport,
    FitStop,
    Membership,
    MembershipQuery,
    Ping,
    Pong,
    Refused,
    StatusQuery,
)
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import to_frames
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.machine import NodeOptions
from drlctl.site.members import edit_members
from drlctl.site.releases import ReleaseFolder
from tests.support.envs.profiles import make_observation
from tests.support.live.cli import RunHere
from tests.support.live.processes import (
    RESPONSE_LIMIT_S,
    Asker,
    DaemonProcess,
    asker,
    daemon,
    run_joined,
    until,
)
from tests.support.policies.bundles import make_bundle

pytestmark = pytest.mark.timed

MAX_RESIDENT_BYTES = 100 * 1024**2


def test_a_device_joins_and_decides_with_the_served_bundle(shared: DaemonProcess) -> None:
    """`drlctl serve BUNDLE` has made a site, and has started no node."""
    policies = {"digits-cnn": pack_bundle(make_bundle()).manifest.digest}
    assert shared.ready["policies"] == policies
    assert psutil.Process(shared.process.pid).children() == []
    with (
        run_joined(shared, "device") as device,
        Context() as context,
        Session(context, device.ready["address"]) as session,
    ):
        outcome = session.infer("digits-cnn", np.zeros((1, 1, 64, 64), np.uint8), 30.0)
        assert (outcome.status, outcome.decided_by, session.status().policy.digests) == (
            "ok",
            "policy",
            policies,
        )
        until(lambda: shared.status()["decisions"] == {"policy/policy": 1})


def test_a_machine_that_was_just_added_is_a_member(shared: DaemonProcess) -> None:
    """On a fast host, the nodes of `drlctl up` ask before the controller rereads its folder."""
    for name in ("node-a", "node-b", "node-c"):
        prepare_node(shared.site, name, "cloud", NodeOptions(), name)
        with asker(shared.address, str(shared.site / name / "keys")) as machine:
            assert isinstance(machine.ask(MembershipQuery(request_id=1)), Membership)


def test_only_another_bundle_is_another_release(bundle_path: Path, tmp_path: Path) -> None:
    site = tmp_path / "site"
    for seed, numbers in ((0, [1]), (0, [1]), (1, [1, 2])):
        digest = save_bundle(make_bundle(seed), bundle_path).manifest.digest
        prepare_controller(site, bundle_path, "", "", ())
        releases = ReleaseFolder(site)
        assert releases.numbers() == numbers
        assert (
            releases.read(releases.find_present()).release.policies["digits-cnn"].digest == digest
        )


def test_a_second_controller_changes_nothing(
    shared: DaemonProcess, bundle_path: Path, run_here: RunHere
) -> None:
    save_bundle(make_bundle(seed=1), bundle_path)
    for arguments in ([], [str(bundle_path)]):
        assert (
            "another controller serves"
            in run_here("serve", "--site", str(shared.site), *arguments, cwd=bundle_path).stderr
        )
    assert ReleaseFolder(shared.site).numbers() == [1]


def test_health_pages(shared: DaemonProcess) -> None:
    """The pages for liveness, readiness and status work, and others return 404."""
    assert shared.page("/livez") == (200, "ok\n")
    assert shared.page("/readyz") == (200, "ok\n")
    status = json.loads(shared.page("/status")[1])
    assert status["ready"]
    assert status["live"]
    assert status["pid"] == shared.process.pid
    assert shared.page("/other")[0] == 404


def test_a_ping_is_answered(peer: Asker) -> None:
    """The daemon answers a ping."""
    assert peer.ask(Ping(sequence=9)) == Pong(sequence=9, nodes=())


def test_another_valid_message_is_refused(shared: DaemonProcess, peer: Asker) -> None:
    """A message of another type is refused under its own id, and counted."""
    before = shared.metric("drlctl_malformed_total")
    reply = peer.ask(FitStop(request_id=4, job="j"))
    assert isinstance(reply, Refused)
    assert reply.request_id == 4
    assert shared.metric("drlctl_malformed_total") == before + 1


def test_a_client_may_ask_only_for_the_status(shared: DaemonProcess, tmp_path: Path) -> None:
    make_keys(tmp_path)
    with edit_members(shared.site) as members:
        members.add("client", Keyring(tmp_path).own.public, "client")
    with asker(shared.address, str(tmp_path)) as client:
        assert isinstance(client.ask(StatusQuery(request_id=1)), ControllerReport)
        assert "may only ask for its status" in client.ask(FitStop(request_id=2, job="j")).message


def rubbish() -> dict[str, list[Frame]]:
    """Malformed messages, by the kind of error."""
    header = bytes(to_frames(make_observation())[0])
    return {
        "garbage": [os.urandom(64)],
        "empty": [b""],
        "truncated": [header[: len(header) // 2]],
        "longer": [header + b"\xff\xff"],
        "another program": [b"GET " + header[4:]],
        "nan": [header.replace(msgspec.msgpack.encode(0.3), msgspec.msgpack.encode(float("nan")))],
        "oversized header": [header + bytes(128 * 1024)],
        "frames": [header, *[b"x"] * 40],
        "tensors": to_frames(make_observation(), [np.zeros((4, 4), np.float32)]),
        "bad text": [header.replace(b"digits-cnn", b"digits-cn\xff")],
    }


@pytest.mark.parametrize("what", sorted(rubbish()))
def test_malformed_messages_are_counted(shared: DaemonProcess, peer: Asker, what: str) -> None:
    """After malformed messages, the daemon continues to answer."""
    before = shared.metric("drlctl_malformed_total")
    peer.send(rubbish()[what])
    until(lambda: shared.metric("drlctl_malformed_total") == before + 1)
    peer.send(to_frames(Ping(sequence=77)))
    until(lambda: peer.receive() == Pong(sequence=77, nodes=()))
    assert shared.page("/livez")[0] == 200


@pytest.mark.long
def test_it_stops_on_sigterm_and_starts_again_small_and_without_a_runtime_for_networks(
    running: DaemonProcess,
) -> None:
    running.signal(signal.SIGTERM)
    assert running.process.wait(RESPONSE_LIMIT_S) == 0
    with daemon(running.site) as again:
        assert again.ready["policies"] == running.ready["policies"]
        process = psutil.Process(again.process.pid)
        assert process.memory_info().rss < MAX_RESIDENT_BYTES
        mapped = " ".join(region.path for region in process.memory_maps())
    assert not [name for name in ("torch", "onnxruntime", "matplotlib") if f"/{name}/" in mapped]


@pytest.mark.long
@pytest.mark.parametrize("module", ["drlctl.controller.daemon", "drlctl.operate.node"])
def test_its_modules_import_no_learning_framework(module: str) -> None:
    """Importing all that the daemon or a node needs loads no learning framework, no rich, and
    nothing that could unpickle a policy.
    """
    code = (
        f"import sys, {module}; print({{'torch', 'stable_baselines3', 'cloudpickle', 'gymnasium',"
        " 'rich'} & {*sys.modules})"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


def test_idle_http_connections_do_not_block(shared: DaemonProcess, peer: Asker) -> None:
    """Idle HTTP connections block neither pages nor messages."""
    host, port = shared.http.removeprefix("http://").split(":")
    silent = [socket.create_connection((host, int(port))) for _ in range(20)]
    try:
        assert shared.page("/livez")[0] == 200
        assert isinstance(peer.ask(Ping(sequence=1)), Pong)
    finally:
        for connection in silent:
            connection.close()


@pytest.mark.long
def test_it_ends_with_its_parent(running: DaemonProcess) -> None:
    running.process.stdin.close()
    assert running.process.wait(RESPONSE_LIMIT_S) == 0
