"""Joins, removals, releases, restores, partitions, power cuts, clock jumps and failing disks in
random orders.

`make soak` tries thousands.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.controller.supervisor import STUCK_S
from drlctl.runtime.core import accounts
from drlctl.runtime.core.device.ledger import Ledger, load_ledger
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.messages import Membership, Tier
from drlctl.runtime.node.release_record import ReleaseRecord
from drlctl.runtime.storage.files import write_if_changed
from drlctl.runtime.transport.frames import MAX_HEADER_BYTES
from drlctl.site.follower import RunningMember
from drlctl.site.machine import save_machine
from drlctl.site.members import Members, edit_members
from tests.support.faults.seeds import seeds
from tests.support.site.virtual_site import VirtualMachine, VirtualSite

pytestmark = pytest.mark.slow

NUM_EVENTS = 20
TRUSTS = {"device": {"edge"}, "edge": {"device"}, "cloud": {"edge"}}
"""As in docs/reference/security.md."""
DESCRIPTIONS = (
    "",
    "workload.max_similarity = 0.0",
    "workload.max_similarity = 0.5\ngoals.traffic_bytes = 1e9",
    "lossy.under_pressure = ['all']\nlossy.max_share = 0.01\ngoals.traffic_bytes = 5e8",
    "lossy.under_pressure = []\nfit.data.private = true",
)


def measure_freedom(limits: RequestLimits) -> tuple[float, ...]:
    """What may leave a device, how many replies may change, the traffic of its requests, and
    whether training may copy examples.
    """
    traffic_bytes = (limits.goals.traffic_bytes or math.inf) if limits.max_similarity else 0.0
    return (
        limits.max_similarity,
        0 if limits.allowance.degrades is False else limits.goals.max_degraded,
        traffic_bytes,
        not limits.has_private_data,
    )


class Story:
    """The owner's acts and the accidents, and the owner's own notes of what the site should be."""

    def __init__(self, site: VirtualSite, num_absent: int) -> None:
        self.site = site
        self.draw = site.draw
        self.members: dict[str, Tier] = {
            f"absent-{number}": "device" for number in range(num_absent)
        }
        self.removed: set[str] = set()
        self.order = site.release()
        self.may_undo = False
        """Whether the owner has given lost changes up."""
        self.withdrawn: set[str] = set()
        self.unsaved: set[str] = set()
        """The releases that came into use while the controller could not write.

        Health says that it loses them.
        """
        self.dropped: dict[str, set[str]] = {}
        """Process -> the removed peers that it has stopped trusting."""
        with edit_members(site.folder) as members:
            for name in self.members:
                members.add(name, OwnKey(self.draw.randbytes(32)).public, "device")
        site.start_controller()
        self.join("edge")
        self.join("device")
        self.wait(1, 1, 1)
        self.back_up()

    def happen(self) -> None:
        accidents = [
            self.toggle_link,
            self.toggle_power,
            self.toggle_disk,
            self.toggle_controller,
            self.restart,
            self.damage,
        ]
        accidents += [self.cut_power_twice, self.jump_clock]
        acts = [
            self.join,
            self.join,
            self.remove,
            self.release,
            self.release,
            self.back_up,
            self.restore,
        ]
        self.draw.choice(
            accidents if self.site.folder in self.site.full_disks else accidents + acts
        )()
        self.check_limits()
        self.wait(*self.draw.choice([(), (1,), (1, 1, 1), (1, 4, 70)]))

    def choose(self) -> VirtualMachine:
        return self.draw.choice(list(self.site.machines.values()))

    # ------------------------------------------------------------ the owner

    def join(self, tier: Tier | None = None) -> None:
        tier = tier or self.draw.choice(["device", "device", "edge", "cloud"])
        if self.site.join(name := f"{tier}-{len(self.site.machines)}", tier):
            self.members[name] = tier

    def remove(self) -> None:
        if self.members.pop(name := self.choose().name, None):
            with edit_members(self.site.folder) as members:
                members.remove(name)
            self.removed.add(name)
            for _ in range(2 if self.site.daemon else 0):
                unconfirmed = self.site.list_unconfirmed()
                for machine in self.list_members():
                    is_named = machine.name in unconfirmed or (
                        machine.tier == "device" and len(unconfirmed) >= 8
                    )
                    assert is_named or name not in machine.peers, (
                        "a removal counts as confirmed too early"
                    )
                self.wait(1)

    def release(self) -> None:
        self.order = self.site.release(
            self.choose().name if self.draw.random() < 0.3 else "", self.draw.choice(DESCRIPTIONS)
        )
        if self.draw.random() < 0.2:
            self.site.unloadable.add(self.order)

    def back_up(self) -> None:
        self.backup = (
            shutil.copytree(
                self.site.folder, self.site.folder.with_name(f"backup-{next(self.site.ids)}")
            ),
            dict(self.members),
            self.order,
        )

    def restore(self) -> None:
        folder, members, self.order = self.backup
        self.members = dict(members)
        self.site.restore(folder)
        self.site.start_controller()

    # ------------------------------------------------------------ accidents

    def toggle_link(self) -> None:
        machine = self.choose()
        machine.has_link = not machine.has_link
        machine.disconnect()

    def toggle_power(self) -> None:
        if (machine := self.choose()).has_power:
            machine.has_power = False
            machine.disconnect()
        else:
            machine.start()

    def toggle_disk(self) -> None:
        self.site.full_disks ^= {self.draw.choice([self.site, *self.site.machines.values()]).folder}

    def toggle_controller(self) -> None:
        self.site.kill_controller()
        if self.draw.random() < 0.7:
            self.site.start_controller()

    def restart(self) -> None:
        self.choose().start()

    def cut_power_twice(self) -> None:
        machine = self.choose()
        machine.start()
        machine.start()

    def jump_clock(self) -> None:
        machine = self.choose()
        machine.clock_error_s = self.draw.choice([-1.7e9, 0.0, 1e9])
        machine.start()

    def damage(self) -> None:
        folder = self.draw.choice([self.site, *self.site.machines.values()]).folder
        self.draw.choice(sorted([*folder.rglob("*.json"), *folder.glob("*.limits")])).write_bytes(
            b""
        )

    # ------------------------------------------------------------ what must hold

    def list_members(self) -> list[VirtualMachine]:
        return [machine for name, machine in self.site.machines.items() if name in self.members]

    def expect_peers(self, machine: VirtualMachine) -> set[str]:
        return {name for name, tier in self.members.items() if tier in TRUSTS[machine.tier]} - {
            machine.name
        }

    def check_limits(self) -> None:
        for machine in self.site.machines.values():
            pairs = zip(
                measure_freedom(machine.limits), measure_freedom(machine.received), strict=True
            )
            assert all(taken <= given for taken, given in pairs), (
                "a machine is laxer than the last limit that it received"
            )
            assert machine.ledger.balance.traffic.spent.total >= machine.saved_bytes, (
                "a machine has forgotten traffic"
            )

    def wait(self, *steps_s: float) -> None:
        """Meanwhile no machine trusts a removed peer again, or goes back to an earlier release
        unless health has said so.
        """
        ages = {release: age for age, release in enumerate(["", *self.site.victims])}
        for step_s in steps_s:
            before = [
                (one, one.instance, one.peers, one.release) for one in self.site.machines.values()
            ]
            in_use = self.site.release_in_use
            self.site.pass_time(step_s)
            self.check_limits()
            self.note_repeated_removals()
            if self.site.release_in_use != in_use:
                self.note_new_release(in_use)

            for machine, instance, peers, release in before:
                dropped = self.dropped.setdefault(instance, set())
                dropped |= (peers - machine.peers) & self.removed
                if machine.instance == instance and not self.may_undo:
                    assert not dropped & machine.peers, "a restore has undone a removal"
                    if ages[machine.release] < ages[release] and release not in self.unsaved:
                        assert release in self.withdrawn, "a restore has undone a release"

    def note_repeated_removals(self) -> None:
        """A restored controller repeats the removals of which a machine tells it."""
        if self.site.daemon is not None:
            banned = self.site.daemon._registry.members.removed
            for name in self.removed:
                if self.site.machines[name].key.public in banned:
                    self.members.pop(name, None)

    def note_new_release(self, previous: str) -> None:
        """Note whether the release in use is unsaved, and whether `previous` was withdrawn."""
        if self.site.folder in self.site.full_disks:
            assert self.is_named("controller", "disk")
            self.unsaved.add(self.site.release_in_use)
        if self.is_named("controller", "release"):
            self.withdrawn.add(previous)

    def is_named(self, machine: str, *kinds: str) -> bool:
        return any(
            problem.machine == machine and problem.kind in kinds
            for problem in self.site.find_problems()
        )

    def check_health(self) -> None:
        """While the faults last, every machine is in the owner's last state, or health names it."""
        self.site.start_controller()
        if self.site.folder not in self.site.full_disks:
            self.draw.choice([self.join, self.remove, self.release])()

        self.wait(*[2] * 8, 40, 40, 2, STUCK_S, 2, 2)
        for machine in self.list_members():
            is_named = self.is_named(machine.name, "down", "backup")
            assert is_named or machine.peers == self.expect_peers(machine), (
                "a connected machine has the wrong peers"
            )
            limits = self.site.limits[self.order]
            if any(problem.kind == "backup" for problem in self.site.find_problems()):
                pairs = zip(measure_freedom(machine.limits), measure_freedom(limits), strict=True)
                has_its_limits = all(taken <= given for taken, given in pairs)
            else:
                has_its_limits = machine.limits == limits
            assert is_named or has_its_limits, "a connected machine has the wrong limits"
            is_named |= self.is_named(machine.name, "release") or self.is_named(
                "controller", "release"
            )
            assert is_named or machine.release == self.order, "a machine has the wrong release"
            instance = machine.instance
            if machine.release:
                self.wait(1, 1)
                assert machine.instance == instance, "a release keeps killing a machine"

    def check_remedies(self) -> None:
        """The owner does what health says, and then all is well."""
        self.site.full_disks.clear()
        for machine in self.site.machines.values():
            machine.has_link = True
            if not machine.has_power:
                machine.start()

        self.wait(1, 1)
        self.may_undo = True
        with edit_members(self.site.folder) as members:
            members.give_up_lost_changes()

        self.order = self.site.release()
        self.wait(*[2] * 8, 40, 40, 1000, *[2] * 4)
        for machine in self.list_members():
            assert (machine.peers, machine.release) == (self.expect_peers(machine), self.order), (
                "wrong peers or release at the end"
            )

        assert [
            problem
            for problem in self.site.find_problems()
            if not problem.machine.startswith("absent")
        ] == []


@pytest.fixture(autouse=True)
def _without_log() -> Iterator[None]:
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


def play(seed: int, *, is_large: bool) -> None:
    with (
        tempfile.TemporaryDirectory() as root,
        pytest.MonkeyPatch.context() as patch,
        contextlib.ExitStack() as stack,
    ):
        site = VirtualSite(Path(root), random.Random(seed), patch)
        stack.callback(site.kill_controller)
        story = Story(site, 600 if is_large else 0)
        for _ in range(NUM_EVENTS):
            story.happen()
        story.check_health()
        story.check_remedies()


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=[pytest.mark.long] if seed >= 8 else []) for seed in seeds(40)],
)
def test_every_machine_ends_in_the_owners_state_or_health_names_it(seed: int) -> None:
    play(seed, is_large=seed % 50 == 1)


FOLLOW = RunningMember.follow


def follow_only_if_saved(member: RunningMember, membership: Membership) -> None:
    with contextlib.suppress(OSError):
        save_machine(member.folder / "trial", member.machine)
        shutil.rmtree(member.folder / "trial")
        FOLLOW(member, membership)


def keep_limits_if_possible(record: ReleaseRecord, limits: bytes) -> None:
    with contextlib.suppress(OSError):
        write_if_changed(record._limits_path, limits)


def load_ledger_by_wall_clock(path: Path) -> Ledger:
    ledger = load_ledger(path)
    accounts.advance(ledger.balance, max(0.0, time.time() - path.parent.stat().st_mtime))
    return ledger


FAULTS = {
    "limits belong to a release": (
        ("tests.support.site.virtual_site.decode_limits", lambda _, released: released),
        "laxer",
        1,
    ),
    "a full disk keeps old limits": (
        (ReleaseRecord, "keep_limits", keep_limits_if_possible),
        "laxer",
        6,
    ),
    "accounts trust the clock": (
        ("tests.support.site.virtual_site.load_ledger", load_ledger_by_wall_clock),
        "forgotten traffic",
        2,
    ),
    "a list of members must fit into a header": (
        ("drlctl.site.machine.MAX_LIST_BYTES", MAX_HEADER_BYTES),
        "wrong peers",
        1,
    ),
    "a membership needs the disk": (
        (RunningMember, "follow", follow_only_if_saved),
        "wrong peers",
        4,
    ),
    "machines follow a restored controller": (
        (Members, "has_lost", lambda *_: False),
        "has undone",
        12,
    ),
    "a node tries a release for ever": (
        (ReleaseRecord, "check", lambda *_: None),
        "keeps killing",
        44,
    ),
}
"""The change, its finding, and a seed that finds it.

The search begins there, and goes on if the stories change.
"""


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_it_finds_faults(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    change, finding, first_seed = FAULTS[fault]
    monkeypatch.setattr(*change)
    with pytest.raises(AssertionError, match=finding):
        _ = [play(seed, is_large="header" in fault) for seed in range(first_seed, 200)]
