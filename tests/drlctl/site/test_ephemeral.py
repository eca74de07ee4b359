"""Ephemeral members leave, expire and return, and dead servers never hide a live one."""

from __future__ import annotations

import random
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.controller.supervisor import SILENT_S
from drlctl.operate.founding import issue_token
from drlctl.runtime.errors import InvalidConfig, NotAllowed
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.keys.keyring import read_allowed
from drlctl.runtime.messages import (
    ChunkQuery,
    JoinQuery,
    Membership,
    MembershipQuery,
    Refused,
    StatusQuery,
)
from drlctl.runtime.messages.route_map import MAX_EDGES
from drlctl.site.members import edit_members, get_token_id, read_members
from drlctl.site.registry import EXPIRY_S
from drlctl.site.tokens import decode_token, to_sign
from tests.support.live.processes import run_cli, until
from tests.support.live.sites import LIMIT_S, environment, free_address, running
from tests.support.models.onnx_files import COLOURS, write
from tests.support.site.virtual_site import VirtualMachine, VirtualSite

pytestmark = pytest.mark.slow

EXPIRED_S = SILENT_S + EXPIRY_S + 10


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VirtualSite]:
    """A running site with the device `door`."""
    site = VirtualSite(tmp_path, random.Random(0), monkeypatch)
    site.release()
    site.start_controller()
    site.join("door", "device")
    yield site
    site.kill_controller()


def make_token(site: VirtualSite, uses: int = 2) -> str:
    return issue_token(site.folder, "edge", 3600.0, uses, is_ephemeral=True)[0]


def wait(site: VirtualSite, duration_s: float = 6.0) -> None:
    for _ in range(round(duration_s / 2)):
        site.pass_time(2.0)


def start_pod(site: VirtualSite, name: str, token: str) -> VirtualMachine:
    assert site.join(name, "edge", token)
    wait(site)
    return site.machines[name]


def stop(pod: VirtualMachine) -> Membership | Refused:
    pod.has_power = False
    pod.disconnect()
    return pod.site.ask(pod.key, MembershipQuery(request_id=0, is_leaving=True))


def ask_to_join(site: VirtualSite, token: str, name: str, key: OwnKey) -> Membership | Refused:
    secret = decode_token(token).key
    proof = key.sign(to_sign(secret.public))
    assert site.admits(secret)
    return site.ask(secret, JoinQuery(request_id=0, name=name, key=key.public, proof=proof))


def list_trusted_edges(site: VirtualSite) -> set[str]:
    return site.machines["door"].peers


def test_replicas_that_leave_free_their_token_and_leave_no_problem(
    site: VirtualSite,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("drlctl.site.members.MAX_DEPARTED", 3)
    token = make_token(site)
    start_pod(site, "stays", token)
    for number in range(5):
        pod = start_pod(site, f"pod-{number}", token)
        assert list_trusted_edges(site) == {"stays", pod.name}
        assert "is in use by" in ask_to_join(site, token, "third", OwnKey(generate_seed())).message
        stop(pod)

    wait(site, 2.0)
    assert list_trusted_edges(site) == {"stays"}
    assert site.find_problems() == []
    assert [one.name for one in read_members(site.folder).departed] == ["pod-2", "pod-3", "pod-4"]


def test_only_an_ephemeral_member_expires_or_leaves(site: VirtualSite) -> None:
    pod = start_pod(site, "pod", make_token(site))
    server = start_pod(site, "server", "")
    pod.has_power = False
    stop(server)

    wait(site, EXPIRY_S)
    assert list_trusted_edges(site) == {"pod", "server"}
    wait(site, EXPIRED_S - EXPIRY_S)
    assert list_trusted_edges(site) == {"server"}
    assert [problem.machine for problem in site.find_problems()] == ["server"]


def test_a_paused_member_expires_and_returns_by_itself(site: VirtualSite) -> None:
    pod = start_pod(site, "pod", make_token(site))
    pod.has_power = False  # its connections stay open
    wait(site, EXPIRED_S)
    assert list_trusted_edges(site) == set()

    pod.has_power = True
    wait(site)
    assert list_trusted_edges(site) == {"pod"}
    assert site.find_problems() == []


def test_an_outage_of_the_controller_expires_nobody(site: VirtualSite) -> None:
    pod = start_pod(site, "pod", make_token(site))
    pod.has_link = False
    site.kill_controller()
    wait(site, 2 * EXPIRED_S)

    site.start_controller()
    wait(site, EXPIRY_S / 2)
    assert list_trusted_edges(site) == {"pod"}


def test_a_member_does_not_expire_during_its_first_download(site: VirtualSite) -> None:
    pod = start_pod(site, "pod", make_token(site))
    pod.has_power = False
    for _ in range(5):
        query = ChunkQuery(sha256=site.release_in_use, offset=0)
        site.tell(pod.key, site.connect(), query)
        wait(site, EXPIRY_S / 2)
        assert list_trusted_edges(site) == {"pod"}


def test_a_full_disk_only_delays_an_expiry(site: VirtualSite) -> None:
    start_pod(site, "pod", make_token(site)).has_power = False
    site.full_disks.add(site.folder)
    wait(site, EXPIRED_S)
    assert {problem.kind for problem in site.find_problems()} == {"down", "disk"}

    site.full_disks.clear()
    wait(site)
    assert list_trusted_edges(site) == set()


def test_a_departed_member_has_no_rights_and_cannot_be_impersonated(site: VirtualSite) -> None:
    token = make_token(site)
    pod = start_pod(site, "pod", token)
    stop(pod)

    assert site.admits(pod.key)
    assert "only ask to join" in site.ask(pod.key, StatusQuery(request_id=0)).message
    assert ask_to_join(site, token, "pod", OwnKey(generate_seed())).name == "pod-2"
    assert "knows this key" in ask_to_join(site, make_token(site), "other", pod.key).message
    assert ask_to_join(site, token, "other", pod.key).name == "pod"


def test_a_token_cannot_make_its_members_leave(site: VirtualSite) -> None:
    token = make_token(site)
    start_pod(site, "pod", token)
    reply = site.ask(decode_token(token).key, MembershipQuery(request_id=0, is_leaving=True))
    assert "not a machine" in reply.message


def test_a_member_returns_only_while_its_token_admits_it(site: VirtualSite) -> None:
    token = make_token(site, uses=1)
    pod = start_pod(site, "pod", token)
    stop(pod)
    other = start_pod(site, "other", token)
    pod.start()
    wait(site)
    assert "is in use by other" in pod._member.refusal

    stop(other)
    pod.start()
    wait(site)
    assert list_trusted_edges(site) == {"pod"}
    assert site.find_problems() == []

    stop(pod)
    with edit_members(site.folder) as members:
        members.revoke(get_token_id(decode_token(token).key.public))
    assert "was revoked" in site.ask(pod.key, MembershipQuery(request_id=0)).message


@pytest.mark.parametrize("has_left", [False, True])
def test_a_removal_bans_the_key_and_the_token(site: VirtualSite, *, has_left: bool) -> None:
    token = make_token(site, uses=2)
    pod = start_pod(site, "pod", token)
    start_pod(site, "other", token)
    if has_left:
        stop(pod)
    with edit_members(site.folder) as members:
        members.remove("pod")

    assert "was removed" in site.ask(pod.key, MembershipQuery(request_id=0)).message
    assert "was revoked" in ask_to_join(site, token, "pod", OwnKey(generate_seed())).message
    new_token = make_token(site, uses=1)
    assert "knows this key" in ask_to_join(site, new_token, "pod", pod.key).message
    start_pod(site, "next", new_token)
    assert list_trusted_edges(site) == {"other", "next"}


def test_a_person_gets_no_ephemeral_token(site: VirtualSite) -> None:
    with pytest.raises(InvalidConfig, match="got client"):
        issue_token(site.folder, "client", 60.0, is_ephemeral=True)


def test_a_controller_without_a_node_refuses_a_nodes_options(tmp_path: Path) -> None:
    done = run_cli("init", "net", "--no-node", "--provider", "cuda", env=environment(tmp_path))
    assert done.returncode == 2
    assert "--no-node" in done.stderr


def test_dead_edges_do_not_hide_the_live_one(site: VirtualSite) -> None:
    """A device tries only the first MAX_EDGES addresses of its keyring."""
    for number in range(MAX_EDGES + 1):
        site.join(f"dead-{number}", "edge")
        site.machines[f"dead-{number}"].take_turn()
        del site.machines[f"dead-{number}"]
    wait(site, 2 * SILENT_S)
    start_pod(site, "live", "")
    site.join("new", "device")

    for device in ("door", "new"):
        keyring = read_allowed(site.machines[device].folder / "keys")
        edges = [holder.name for holder in keyring if holder.addresses]
        assert len(edges) > MAX_EDGES
        assert edges[0] == "live"


@pytest.mark.long
@pytest.mark.live
def test_a_process_leaves_on_sigterm_returns_and_exits_when_removed(tmp_path: Path) -> None:
    first = tmp_path / "first"
    model = write(tmp_path, f"(float[1,3,16,16] x) => (float[1,3] rgb) {{ {COLOURS} }}")
    addresses = ("--listen", free_address(), "--http", "127.0.0.1:0")

    def list_members() -> list[str]:
        return [machine.name for machine in read_members(first / "site").machines]

    with running(first, "init", str(model), "--no-node", *addresses) as init:
        assert any("Dashboard" in line for line in init.stdout)
        line = run_cli("token", "new", "edge", "--ephemeral", env=environment(first)).stdout
        joining = (*line.split()[1:], "--listen", free_address())

        with running(tmp_path / "dead", *joining, "--name", "dead") as dead:
            assert "ready" in dead.stdout.readline()

        with running(tmp_path / "pod", *joining, "--name", "pod") as pod:
            assert "ready" in pod.stdout.readline()
            assert "pod" in list_members()
            pod.send_signal(signal.SIGTERM)
            assert pod.wait(LIMIT_S) == 0
            assert "pod" not in list_members()

        with running(tmp_path / "pod", "join") as pod:
            assert "ready" in pod.stdout.readline()
            until(lambda: "pod" in list_members(), LIMIT_S)
            removal = run_cli("token", "revoke", "--member", "pod", env=environment(first))
            assert removal.returncode == 0, "no edge has to confirm it, so the dead one does not"
            assert "cannot join again" in removal.stderr
            assert pod.wait(LIMIT_S) == NotAllowed.exit_code
