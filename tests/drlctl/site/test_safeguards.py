"""A restored backup undoes no removal, revocation or limit that any machine has received."""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.operate.founding import issue_token
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.messages import MembershipQuery
from drlctl.runtime.transport.frames import to_frames, unseal
from drlctl.site.members import Invitation, Members, edit_members, read_members
from drlctl.site.safeguards import MAX_CLOSED, sign_safeguards, tighten_limits
from drlctl.site.site_config import read_limits
from tests.support.site.virtual_site import VirtualSite

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VirtualSite]:
    """The edge `hub` is on the controller's host."""
    site = VirtualSite(tmp_path / "hosts", random.Random(0), monkeypatch)
    site.release()
    site.start_controller()
    site.join("hub", "edge")
    site.join("door", "device")
    site.join("stolen", "device")
    settle(site)
    yield site
    site.kill_controller()


def settle(site: VirtualSite) -> None:
    for _ in range(6):
        site.pass_time(1)


def back_up(site: VirtualSite) -> None:
    for folder in (site.folder, site.machines["hub"].folder):
        shutil.copytree(folder, folder.with_suffix(".backup"))


def restore(site: VirtualSite) -> None:
    hub = site.machines["hub"]
    site.restore(site.folder.with_suffix(".backup"))
    shutil.rmtree(hub.folder)
    shutil.copytree(hub.folder.with_suffix(".backup"), hub.folder)
    hub.start()
    site.start_controller()
    settle(site)


def cut_off(site: VirtualSite, name: str) -> None:
    site.machines[name].has_link = False
    site.machines[name].disconnect()


@pytest.mark.parametrize("absent", ["stolen", "door"])
def test_a_removal_returns_from_any_machine(site: VirtualSite, absent: str) -> None:
    back_up(site)
    with edit_members(site.folder) as members:
        members.remove("stolen")
    settle(site)
    cut_off(site, absent)

    restore(site)
    assert site.machines["hub"].peers == {"door"}
    with edit_members(site.folder) as members:
        members.give_up_lost_changes()
    settle(site)
    assert site.machines["hub"].peers == {"door"}


def test_revoked_and_used_tokens_stay_closed(site: VirtualSite) -> None:
    (used, _), (_, revoked), (_, unused) = (
        issue_token(site.folder, "device", 60.0) for _ in range(3)
    )
    back_up(site)
    site.join("later", "device", used)
    with edit_members(site.folder) as members:
        members.revoke(revoked.id)
    settle(site)

    restore(site)
    invitations = read_members(site.folder).invitations
    assert [one for one in invitations if not one.explain_refusal(time.time())] == [unused]


def test_lost_limits_hold_until_the_owner_gives_them_up(site: VirtualSite) -> None:
    back_up(site)
    site.release(site_config="workload.max_similarity = 0.0\nfit.data.private = true")
    settle(site)

    restore(site)
    hub = site.machines["hub"]
    assert (hub.limits.max_similarity, hub.limits.has_private_data) == (0.0, True)

    # They also hold without the machines that have told of them.
    with edit_members(site.folder) as members:
        members.remove("door")
        members.remove("stolen")
    site.kill_controller()
    site.start_controller()
    settle(site)
    assert hub.limits.max_similarity == 0.0
    assert "backup" in {problem.kind for problem in site.find_problems()}

    with edit_members(site.folder) as members:
        members.give_up_lost_changes()
    settle(site)
    assert hub.limits == read_limits("")
    assert site.find_problems() == []


def test_a_machine_cannot_make_up_a_removal(site: VirtualSite) -> None:
    forged = read_members(site.folder)
    forged.remove("door")
    forged.changes.append(forged.number + 2)
    thief = site.machines["stolen"].key
    query = MembershipQuery(
        request_id=0, number=forged.number, safeguards=sign_safeguards(forged, thief)
    )
    cut_off(site, "stolen")
    site.tell(thief, site.connect(), query)
    settle(site)
    assert site.machines["hub"].peers == {"door", "stolen"}


def test_each_limit_takes_its_stricter_value() -> None:
    own = read_limits("""
        workload = { deadline_s = 1.0, max_similarity = 0.9 }
        goals = { traffic_bytes = 1e9, energy_joules = 1e6, period_s = 2e6 }
        lossy.under_pressure = ["all"]
        topology.edge.cache.max_distance = 4
        topology.device.filter.threshold = 2.0
    """)
    lost = read_limits("""
        workload.deadline_s = 0.5
        goals = { traffic_bytes = 1e8, period_s = 1e6 }
        topology.device.tenancy.tenants = [{ name = "a" }, { name = "ward", max_similarity = 0.1 }]
        topology.device.filter.threshold = 8.0
    """)
    encoded = tighten_limits(msgspec.json.encode(own), (msgspec.json.encode(lost).decode(),))
    limits = msgspec.json.decode(encoded, type=RequestLimits)

    assert (limits.find_max_similarity("a"), limits.find_max_similarity("ward")) == (0.9, 0.1)
    assert limits.goals == replace(own.goals, traffic_bytes=2e8)
    assert not limits.allowance.has_degradation
    assert (limits.max_distances["edge"], limits.filter_threshold) == (-1, 2.0)
    assert limits.deadline_s == 1.0


def test_the_safeguards_of_an_old_site_fit_into_a_query() -> None:
    keys = [generate_seed().hex() for _ in range(4 * MAX_CLOSED)]
    revoked = [
        Invitation(key=key, tier="device", expires_at_s=0.0, is_revoked=True) for key in keys[::2]
    ]
    members = Members(listen="", http="", removed=keys[1::2], invitations=revoked)
    query = MembershipQuery(
        request_id=0, safeguards=sign_safeguards(members, OwnKey(generate_seed()))
    )
    assert unseal(to_frames(query))[0] == query
