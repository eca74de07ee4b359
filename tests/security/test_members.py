"""What tokens and keys can do in a site, and how they are taken away."""

from __future__ import annotations

import json
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from drlctl.operate.founding import issue_token
from drlctl.operate.joined_node import configure_pages
from drlctl.operate.member_config import make_node_config
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.messages import (
    ChunkQuery,
    DeviceCall,
    FitStop,
    JoinQuery,
    MembershipQuery,
    Refused,
    StatusQuery,
)
from drlctl.runtime.messages.site import MemberKind
from drlctl.site.machine import ensure_own_key, read_machine
from drlctl.site.members import edit_members
from drlctl.site.releases import ReleaseFolder
from drlctl.site.tokens import decode_token, encode_token, to_sign
from tests.support.live.cli import invoke_cli
from tests.support.site.joining import TOKEN, Site, refusal_message
from tests.support.site.machines import make_machine
from tests.support.site.virtual_site import VirtualSite

WEEK_S = 7 * 86400
KINDS = ("device", "edge", "cloud", "client", "trainer")


def add_member(site: VirtualSite, kind: MemberKind) -> OwnKey:
    key = OwnKey(generate_seed())
    with edit_members(site.folder) as members:
        members.add(kind, key.public, kind)
    site.pass_time(1)
    site.pass_time(1)
    assert site.admits(key)
    return key


def gets_files(site: VirtualSite, key: OwnKey) -> bool:
    site.tell(key, site.connect(), ChunkQuery(sha256=site.release_in_use, offset=0))
    return any(tensors for *_, tensors in site.daemon._files.answers())


def test_by_default_a_device_serves_only_its_host_and_a_server_has_keys_and_no_pages(
    tmp_path: Path,
) -> None:
    device = make_node_config(tmp_path, make_machine("device"))
    assert (device.listen, device.keys) == ("tcp://127.0.0.1:7001", "")
    for tier in ("edge", "cloud"):
        assert make_node_config(tmp_path, make_machine(tier)).keys
        assert configure_pages(tmp_path, make_machine(tier)) is None


def test_a_token_has_the_controllers_public_key_and_its_own_secret(tmp_path: Path) -> None:
    site = Site(tmp_path)
    token = site.token()
    assert token.controller.hex() == Keyring(tmp_path / "keys").own.public
    assert token.key.public not in {token.controller.hex(), site.token().key.public}


@pytest.mark.parametrize("valid_s", [60, -60])
def test_a_token_reads_nothing(site: VirtualSite, valid_s: float) -> None:
    key = decode_token(issue_token(site.folder, "edge", valid_s)[0]).key
    assert site.admits(key)
    for query in (
        StatusQuery(request_id=1),
        MembershipQuery(request_id=1),
        DeviceCall(request_id=1, device="pi", caller=1),
    ):
        assert isinstance(site.ask(key, query), Refused)
    assert not gets_files(site, key)


def test_an_expired_token_hears_why_for_a_week(tmp_path: Path) -> None:
    site = Site(tmp_path)
    recent = site.token(valid_s=3600 - WEEK_S)
    old = site.token(valid_s=-3600 - WEEK_S)
    site.token()  # old tokens are forgotten when a new one is made
    assert Keyring(tmp_path / "keys").find_holder(recent.key.curve_public)
    assert "expired at" in refusal_message(site.join(recent, "pi"))
    assert Keyring(tmp_path / "keys").find_holder(old.key.curve_public) is None


def test_the_commands_revoke_a_token_and_show_who_has_used_it(tmp_path: Path) -> None:
    site = Site(tmp_path)
    token = site.token(uses=3)
    site.join(token, "pi")
    site.join(token, "thief")
    assert invoke_cli("token", "revoke", encode_token(token), "--site", tmp_path).exit_code == 0
    assert "was revoked" in refusal_message(site.join(token, "third"))
    assert [
        row["used_by"]
        for row in json.loads(invoke_cli("token", "list", "--site", tmp_path, "--json").stdout)
    ] == ["pi, thief"]


def test_only_machines_copy_released_files(site: VirtualSite) -> None:
    assert [kind for kind in KINDS if gets_files(site, add_member(site, kind))] == [
        "device",
        "edge",
        "cloud",
    ]


def test_devices_are_told_of_a_person_at_once(site: VirtualSite) -> None:
    token = decode_token(issue_token(site.folder, "trainer", 60)[0]).key
    key = OwnKey(generate_seed())
    assert site.admits(token)
    site.ask(
        token,
        JoinQuery(request_id=1, name="ada", key=key.public, proof=key.sign(to_sign(token.public))),
    )
    site.machines["pi"].take_turn()
    assert "ada" in site.machines["pi"].peers


def test_only_a_trainer_reads_the_list_of_machines(site: VirtualSite) -> None:
    assert [
        kind
        for kind in KINDS
        if site.ask(add_member(site, kind), MembershipQuery(request_id=1)).machines
    ] == ["trainer"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_member_admits_anybody(site: VirtualSite, kind: MemberKind) -> None:
    key = add_member(site, kind)
    friend = OwnKey(generate_seed())
    query = JoinQuery(
        request_id=1, name="friend", key=friend.public, proof=friend.sign(to_sign(key.public))
    )
    assert "does not know this token" in refusal_message(site.ask(key, query))
    assert not site.admits(friend)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_member_releases_anything(site: VirtualSite, kind: MemberKind) -> None:
    """Not even with a file in the site's folder."""
    key = add_member(site, kind)
    folder = ReleaseFolder(site.folder)
    forged = folder.add(folder.read(1).release, key)
    with pytest.raises(InvalidRelease, match="no trusted key"):
        site.daemon._source.load(forged.release.number)
    for machine in site.machines.values():
        own = ensure_own_key(machine.folder)
        assert Keyring(machine.folder / "keys").read_signers() - {own.public} == {site.key.public}


def test_the_first_machine_is_client_trainer_and_operator(site: VirtualSite) -> None:
    for machine in site.machines.values():
        roles = {
            holder.key: holder.roles for holder in read_machine(machine.folder).membership.allowed
        }
        assert roles[site.key.public] == ("client", "trainer", "operator")


def test_the_controller_checks_the_hash_of_a_released_file(
    site: VirtualSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()  # a virtual site checks no files
    folder = ReleaseFolder(site.folder)
    (folder.store.directory / folder.read(1).release.models[0].manifest.sha256).write_bytes(b"x")
    with pytest.raises(InvalidRelease, match=r"\(manifest\) is missing or damaged"):
        site.daemon._source.load_ordered(1)


def test_remove_names_an_absent_machine_which_hears_of_it_later(
    site: VirtualSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions = Mock()
    questions.ask = lambda: SimpleNamespace(
        processes={"controller": site.ask(site.key, StatusQuery(request_id=1))}
    )
    monkeypatch.setattr("drlctl.operate.removing.Questions", lambda *_: questions)
    monkeypatch.setattr(
        "drlctl.operate.removing.time",
        SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: site.pass_time(2)),
    )
    box = site.machines["box"]
    box.has_link = False
    box.disconnect()
    assert (
        "NOT CONFIRMED by box"
        in invoke_cli("token", "revoke", "--member", "pi", "--site", site.folder).stderr
    )
    assert box.peers == {"pi"}
    box.has_link = True
    site.pass_time(1)
    assert box.peers == set()


def test_a_full_disk_of_a_machine_does_not_delay_a_removal(site: VirtualSite) -> None:
    box = site.machines["box"]
    site.full_disks.add(box.folder)
    with edit_members(site.folder) as members:
        members.remove("pi")

    site.pass_time(1)  # the controller tells it
    site.pass_time(1)
    assert box.peers == set()
    box.start()
    assert box.peers == {"pi"}
    site.pass_time(1)
    assert box.peers == set()


def test_join_takes_its_token_from_the_environment_and_gives_up_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    join = Mock(return_value=make_machine("device"))
    monkeypatch.setattr("drlctl.site.machine.join", join)
    monkeypatch.setattr("drlctl.operate.joined_node.run_machine", Mock(return_value=0))
    monkeypatch.setattr("drlctl.runtime.host.logs.configure", lambda: None)
    monkeypatch.setenv("DRLCTL_TOKEN", encode_token(TOKEN))
    joined = invoke_cli("join", "--folder", tmp_path, "--data", f"stock={tmp_path}")
    assert joined.exit_code == 0, joined.stderr
    assert TOKEN in join.call_args.args
    assert "stock" in make_node_config(tmp_path, read_machine(tmp_path)).training.data
    monkeypatch.delenv("DRLCTL_TOKEN")
    assert invoke_cli("join", "--folder", tmp_path, "--data", "").exit_code == 0
    assert make_node_config(tmp_path, read_machine(tmp_path)).training.data == {}


def test_all_connections_of_a_key_share_half_of_each_second(site: VirtualSite) -> None:
    """Each message takes an eighth of a second. The one that exceeds the share is finished."""
    answered = []

    def answer(_router: object, peer: bytes, _frames: object) -> None:
        answered.append(peer)
        site.now_s += 0.125

    site.router.sender = site.keyring.find_holder(site.machines["pi"].key.curve_public)
    site.router.recv = lambda: (site.connect(), [])
    site.daemon._answer = answer
    site.daemon._serve(site.router)
    assert len(answered) == 5


def test_the_controller_logs_a_message_beyond_a_role(
    site: VirtualSite, caplog: pytest.LogCaptureFixture
) -> None:
    key = add_member(site, "client")
    caplog.clear()
    site.ask(key, FitStop(request_id=1, job="j"))
    assert caplog.records
