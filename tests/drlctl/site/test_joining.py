"""Tokens, the rules of membership, and the controller's registry, without sockets."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from drlctl.commands.join import _enrol
from drlctl.operate.founding import find_edge_address, prepare_node, prepare_site
from drlctl.operate.joined_node import configure_pages
from drlctl.operate.member_config import make_node_config
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.keys.keyring import Holder, Keyring, read_allowed
from drlctl.runtime.messages import (
    Membership,
    MembershipQuery,
    NodeReport,
    Place,
    Refused,
    ReleaseView,
    StatusQuery,
    Tier,
)
from drlctl.site.first_boot import FirstBoot
from drlctl.site.follower import RunningMember
from drlctl.site.machine import (
    Machine,
    NodeOptions,
    check_host,
    choose_machine_name,
    ensure_own_key,
    make_wildcard_address,
    save_machine,
)
from drlctl.site.members import REMEMBERED_S, edit_members, read_members
from drlctl.site.registry import REMOVED, Registry, SiteFacts
from drlctl.site.tokens import decode_token, encode_token
from drlctl.workflows.jobs.machines import select_machines
from tests.support.site.joining import TOKEN, Site, refusal_message


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path / "site")


def peers(membership: Membership | Refused) -> dict[str, tuple[str, ...]]:
    assert isinstance(membership, Membership), membership
    return {
        holder.name: holder.roles for holder in membership.allowed if holder.name != "controller"
    }


def test_a_member_that_does_not_report_is_down(site: Site) -> None:
    site.start("heard", "device")
    site.start("silent", "device")
    assert [
        (problem.kind, problem.machine) for problem in site.registry.find_problems({"heard"})
    ] == [("down", "silent")]


def test_a_token_survives_line_breaks() -> None:
    text = encode_token(TOKEN)
    assert text.startswith("device.")
    assert decode_token(f" {text[:50]}\n  {text[50:]}\n") == TOKEN


@given(st.integers(7, len(encode_token(TOKEN)) - 2), st.sampled_from(["", "A", "AA", "é", "."]))
def test_a_damaged_token_is_refused(index: int, other: str) -> None:
    text = encode_token(TOKEN)
    if other != text[index]:
        with pytest.raises(InvalidInput, match="not a whole token"):
            decode_token(text[:index] + other + text[index + 1 :])


def test_the_site_keeps_no_secret_of_a_token(site: Site) -> None:
    seed = site.token().seed
    assert not any(
        seed.hex().encode() in path.read_bytes()
        for path in site.folder.rglob("*")
        if path.is_file()
    )


def test_a_token_admits_one_machine_which_may_ask_again(site: Site) -> None:
    token = site.token()
    first = site.join(token, "pi")
    assert isinstance(first, Membership)
    assert (first.request_id, first.name, first.tier, site.roles()["pi"]) == (
        7,
        "pi",
        "device",
        ("peer",),
    )
    assert site.join(token, "pi", site.keys["pi"]) == first
    assert "was used by pi" in refusal_message(site.join(token, "other"))


def test_the_record_decides_the_tier_and_names_stay_different(site: Site) -> None:
    token = replace(site.token(uses=3), tier="edge")
    for name in ("pi", "pi", "controller"):
        site.join(token, name)
    assert [(one.name, one.tier) for one in site.registry.members.machines] == [
        ("pi", "device"),
        ("pi-2", "device"),
        ("controller-2", "device"),
    ]


def test_each_token_that_does_not_work_has_its_reason(site: Site) -> None:
    revoked = site.token()
    with edit_members(site.folder) as members:
        members.revoke(members.invitations[0].id)
    assert "was revoked" in refusal_message(site.join(revoked, "pi"))
    assert "expired at" in refusal_message(site.join(site.token(valid_s=0), "pi"))
    assert "does not know this token" in refusal_message(site.join(TOKEN, "pi"))
    assert site.registry.members.machines == []


def test_a_token_that_expired_long_ago_leaves_the_keyring(site: Site) -> None:
    site.token(valid_s=-REMEMBERED_S - 1)
    newer = site.token()
    assert [holder.key for holder in read_allowed(site.folder / "keys")] == [newer.key.public]


def test_a_machine_cannot_bring_a_key_that_is_not_new_and_its_own(site: Site) -> None:
    trainer = OwnKey(generate_seed())
    site.join(site.token("trainer"), "ada", trainer)
    token = site.token(uses=9)
    assert "not proved" in refusal_message(site.join(token, "pi", claimed=trainer.public))
    assert "not a key" in refusal_message(site.join(token, "pi", claimed="00" * 32))
    for known in (trainer, token.key, Keyring(site.folder / "keys").own):
        assert "knows this key already" in refusal_message(site.join(token, "pi", known))
    assert site.roles()["ada"] == ("client", "trainer")


def test_a_token_learns_nothing_of_the_site(site: Site) -> None:
    holder = Holder(name="token", key=site.token().key.public, roles=("invited",))
    assert "not a machine" in refusal_message(
        site.registry.answer(holder, MembershipQuery(request_id=0), b"", "")
    )


def test_each_machine_gets_only_its_peers_and_the_keys_of_people(site: Site) -> None:
    tiers: dict[str, Tier] = {
        "d1": "device",
        "d2": "device",
        "e1": "edge",
        "e2": "edge",
        "c": "cloud",
    }
    for name, tier in tiers.items():
        site.start(name, tier)

    assert peers(site.join(site.token("client"), "ada")) == {}
    told = {peer.decode(): peers(membership) for peer, membership in site.registry.take_changes()}
    assert told["d1"] == {"ada": ("client",), "e1": ("edge",), "e2": ("edge",)}
    assert told["e1"] == {"ada": ("client",), "d1": ("peer",), "d2": ("peer",)}
    assert told["c"] == {"ada": ("client",), "e1": ("peer", "edge"), "e2": ("peer", "edge")}
    assert site.registry.take_changes() == []
    site.registry.follow(SiteFacts(has_direct_route=True))
    direct = told | {
        peer.decode(): peers(membership) for peer, membership in site.registry.take_changes()
    }
    assert (direct["d1"], direct["e1"]) == (told["d1"] | {"c": ("edge",)}, told["e1"])
    assert direct["c"] == told["c"] | {"d1": ("peer",), "d2": ("peer",)}


@pytest.mark.parametrize(("is_direct", "of_device"), [(False, ["box"]), (True, ["box", "big"])])
def test_each_machine_learns_of_the_servers_that_it_sends_to(
    site: Site, *, is_direct: bool, of_device: list[str]
) -> None:
    tiers: dict[str, Tier] = {"box": "edge", "big": "cloud", "pi": "device"}
    for name, tier in tiers.items():
        site.start(name, tier, place=Place(port=7000))
    site.registry.follow(SiteFacts(has_direct_route=is_direct))
    names = {key.public: name for name, key in site.keys.items()}
    upstreams = {
        name: [names[server.key] for server in site.start(name, tier).upstreams]
        for name, tier in tiers.items()
    }
    assert upstreams == {"pi": of_device, "box": ["big"], "big": []}


@pytest.mark.parametrize(
    ("source", "is_exact", "hosts"),
    [
        ("", False, ["hub"]),
        ("8.8.8.8", False, ["8.8.8.8", "10.0.0.5"]),
        ("fd00::5", False, ["[fd00::5]", "10.0.0.5"]),
        ("8.8.8.8", True, ["10.0.0.5"]),
    ],
)
def test_a_device_learns_where_an_edge_is(
    site: Site, tmp_path: Path, source: str, *, is_exact: bool, hosts: list[str]
) -> None:
    site.start("pi", "device")
    site.start("box", "edge", source, Place(hosts=("10.0.0.5",), port=7000), is_exact=is_exact)
    membership = dict(site.registry.take_changes())[b"pi"]
    assert isinstance(membership, Membership)
    ensure_own_key(tmp_path)
    RunningMember(
        tmp_path,
        Machine(controller_key="", controller_host="hub", controller_port=1, membership=membership),
    )
    assert Keyring(tmp_path / "keys").list_edges() == tuple(
        f"tcp://{site.keys['box'].public}@{host}:7000" for host in hosts
    )
    site.registry = Registry(site.folder)
    assert site.start("pi", "device").upstreams == membership.upstreams, (
        "the controller knows it after a restart"
    )


def test_a_removed_machine_leaves_all_keyrings_and_cannot_come_back(site: Site) -> None:
    token = site.token(uses=5)
    site.join(token, "pi")
    site.start("pi", "device")
    assert "pi" in peers(site.start("box", "edge"))
    with edit_members(site.folder) as members:
        members.remove("pi")

    assert "pi" not in site.roles()
    changes = dict(site.registry.take_changes())
    assert peers(changes[b"box"]) == {}
    assert "was removed" in refusal_message(changes[b"pi"])
    assert "was revoked" in refusal_message(site.join(token, "pi"))
    assert "knows this key already" in refusal_message(
        site.join(site.token(), "pi", site.keys["pi"])
    )


def test_a_damaged_file_changes_nothing(site: Site) -> None:
    before = site.start("box", "edge")
    token = site.token()
    for path in site.folder.glob("members.*"):
        path.write_text("{")
    assert site.registry.take_changes() == []
    assert site.start("box", "edge") == before
    assert "restore it from a backup" in refusal_message(site.join(token, "pi"))


@pytest.mark.slow
def test_the_first_node_is_a_member_that_keeps_its_options(site: Site) -> None:
    prepare_node(site.folder, "box", "edge", NodeOptions(listen="tcp://0.0.0.0:7100"))
    prepare_site(site.folder)
    machine = prepare_node(site.folder, "other", None, NodeOptions())
    assert machine is not None
    config = make_node_config(site.folder / "node", machine)
    assert (config.name, config.tier, config.listen) == ("box", "edge", "tcp://0.0.0.0:7100")
    assert read_members(site.folder).hosts == ("hub",)
    with edit_members(site.folder) as members:
        members.remove("box")
    assert prepare_node(site.folder, "box", "edge", NodeOptions()) is None


def test_pages_for_other_hosts_have_a_certificate_and_a_token(tmp_path: Path) -> None:
    ensure_own_key(tmp_path)
    machine = Machine(
        controller_key="",
        controller_host="hub",
        controller_port=1,
        membership=Membership(name="pi", tier="device"),
    )
    local = configure_pages(tmp_path, machine)
    pages = configure_pages(tmp_path, replace(machine, options=NodeOptions(http="0.0.0.0:8000")))
    assert local is not None
    assert (local.address, local.keys) == ("127.0.0.1:8000", None)
    assert pages is not None
    assert pages.keys == tmp_path / "keys"


def test_names_and_hosts_are_checked() -> None:
    assert choose_machine_name()
    check_host("fd00::1")
    for wrong in ("hub:7003", "tcp://hub", "a b", "-x"):
        with pytest.raises(InvalidConfig, match="without a port"):
            check_host(wrong)
    with pytest.raises(InvalidConfig, match="letters, digits"):
        choose_machine_name("my pi")


def test_a_person_is_no_machine_and_is_removed_everywhere(site: Site) -> None:
    site.join(site.token("client"), "ada")
    assert peers(site.start("box", "edge")) == {"ada": ("client",)}
    assert [machine.name for machine in site.registry.members.machines] == ["box"]
    with edit_members(site.folder) as members:
        members.remove("ada")
    assert peers(dict(site.registry.take_changes())[b"box"]) == {}
    assert "ada" not in site.roles()
    assert "knows this key already" in refusal_message(
        site.join(site.token("client"), "ada", site.keys["ada"])
    )


def test_a_damaged_keyring_is_written_again(site: Site) -> None:
    site.start("pi", "device")
    (site.folder / "keys" / "allowed.json").write_text("")
    site.registry.take_changes()
    assert site.roles()["pi"] == ("peer",)


def test_a_key_speaks_only_for_its_tier_and_a_token_not_at_all(site: Site) -> None:
    site.start("pi", "device")
    device = Holder(name="pi", key=site.keys["pi"].public, roles=("peer",))
    report = NodeReport(name="pi", tier="device", release=ReleaseView())
    assert site.registry.explain_refusal(device, report) == ""
    assert (
        site.registry.explain_refusal(device, replace(report, tier="edge"))
        == "pi has joined as device, not as edge"
    )
    assert (
        site.registry.explain_refusal(
            replace(device, roles=("invited",)), StatusQuery(request_id=0)
        )
        == "this key may only ask to join"
    )


def test_a_removed_machine_hears_why_it_gets_no_status(site: Site) -> None:
    site.start("pi", "device")
    with edit_members(site.folder) as members:
        members.remove("pi")

    site.registry.take_changes()
    for role in ("invited", "peer"):  # the keyring follows a moment later
        assert (
            site.registry.explain_refusal(
                Holder(name="pi", key=site.keys["pi"].public, roles=(role,)),
                StatusQuery(request_id=0),
            )
            == REMOVED
        )


def test_edges_are_found_by_name_as_other_machines_reach_them(site: Site) -> None:
    site.start("hall", "edge", "", Place(port=7000))
    site.start("yard", "edge", "10.0.0.5", Place(port=7001))
    site.start("big", "cloud", "10.0.0.6", Place(port=7000))
    site.registry.take_changes()
    assert find_edge_address(site.folder, "hall") == f"tcp://{site.keys['hall'].public}@hub:7000"
    assert (
        find_edge_address(site.folder, "yard") == f"tcp://{site.keys['yard'].public}@10.0.0.5:7001"
    )
    with pytest.raises(InvalidInput, match="unknown edge 'big'"):
        find_edge_address(site.folder, "big")


def test_the_first_machine_keeps_its_tier(site: Site) -> None:
    prepare_node(site.folder, "big", "cloud", NodeOptions())
    again = prepare_node(site.folder, "big", None, NodeOptions())
    assert again is not None
    assert again.membership.tier == "cloud"
    with pytest.raises(InvalidConfig, match="cannot become its edge"):
        prepare_node(site.folder, "big", "edge", NodeOptions())


@pytest.mark.parametrize(
    ("host", "listen"), [("10.0.0.5", "tcp://0.0.0.0:7000"), ("fd00::5", "tcp://[::]:7000")]
)
def test_a_host_without_a_default_route_listens_on_the_address_that_it_tells(
    monkeypatch: pytest.MonkeyPatch, host: str, listen: str
) -> None:
    monkeypatch.setattr("drlctl.site.machine.has_only_ipv6", lambda: False)
    monkeypatch.setattr("drlctl.site.machine.hosts_for_others", lambda: [host])
    assert make_wildcard_address(7000) == listen


def test_a_cloud_takes_part_in_a_job_only_if_the_job_or_several_edges_need_it(site: Site) -> None:
    def add(tier: Tier, *names: str) -> None:
        with edit_members(site.folder) as members:
            for name in names:
                members.add(name, OwnKey(generate_seed()).public, tier).place = Place(port=7001)

    add("cloud", "first", "second")
    add("edge", "hall")
    assert list(select_machines(site.folder, (), needs_cloud=False).clouds) == []
    assert list(select_machines(site.folder, (), needs_cloud=True).clouds) == ["first"]
    add("edge", "yard")
    assert list(select_machines(site.folder, (), needs_cloud=False).clouds) == ["first"]


def test_a_copied_card_does_not_start_under_another_name(site: Site, tmp_path: Path) -> None:
    site.join(site.token(), "door")
    membership = site.join(site.token(), "door")
    key = TOKEN.controller.hex()
    save_machine(
        tmp_path,
        Machine(
            controller_key=key, controller_host="hub", controller_port=1, membership=membership
        ),
    )
    assert _enrol(tmp_path, FirstBoot(name="door"), needs_node=False).membership.name == "door-2"
    with pytest.raises(InvalidInput, match="has joined as door-2, but --name is yard"):
        _enrol(tmp_path, FirstBoot(name="yard"), needs_node=False)
