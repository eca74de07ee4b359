"""A site in virtual time, with the real controller and the machines' real logic.

It has real files and frames, but no sockets and no models.
"""

from __future__ import annotations

import errno
import itertools
import math
import random
import shutil
import time
from collections import deque
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import pytest

from drlctl.controller.daemon import Daemon
from drlctl.operate.founding import issue_token, prepare_site
from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.artifacts.release import Release, ReleasedModel
from drlctl.runtime.core import accounts
from drlctl.runtime.core.device.ledger import load_ledger, save_ledger
from drlctl.runtime.core.events import (
    Instruction,
    KeepLimits,
    KeepRelease,
    LoadRelease,
    ReleaseLoaded,
)
from drlctl.runtime.core.policy import DEFAULT_LIMITS, RequestLimits, decode_limits
from drlctl.runtime.errors import InvalidRelease, MalformedMessage, NotAllowed
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.keys.keyring import Keyring, read_allowed
from drlctl.runtime.messages import DeviceReport, JoinQuery, Message, NodeReport, StatusQuery, Tier
from drlctl.runtime.messages.health import Condition, Problem
from drlctl.runtime.node.features.releases import HeldRelease, Releases
from drlctl.runtime.node.release_record import ReleaseRecord
from drlctl.runtime.storage import files
from drlctl.runtime.transport.frames import MAX_LIST_BYTES, from_frames, to_frames
from drlctl.site.follower import RunningMember, make_query
from drlctl.site.machine import Machine, NodeOptions, exchange, read_machine, save_machine
from drlctl.site.releases import ReleaseFolder, read_site_key
from drlctl.site.site_config import parse_site_config, read_limits
from drlctl.site.tokens import decode_token, to_sign
from tests.support.core.machines import make_node

parse_once = cache(parse_site_config)


class VirtualSite:
    """The clock, the disks, the controller and its router."""

    def __init__(self, root: Path, draw: random.Random, patch: pytest.MonkeyPatch) -> None:
        self.folder = root / "site"
        self.draw = draw
        self.now_s = 0.0
        self.full_disks: set[Path] = set()
        self.machines: dict[str, VirtualMachine] = {}
        self.inboxes: dict[bytes, deque[Any]] = {}
        """The frames on their way from the controller, for each open connection."""
        self.victims: dict[str, str] = {}
        """The hash of each release, the oldest first -> the machine that it kills."""
        self.unloadable: set[str] = set()
        """The hashes of the releases that fail to load on devices."""
        self.limits: dict[str, RequestLimits] = {}
        """The limits in each release, by its hash."""
        self.ids = itertools.count()
        self.daemon: Daemon | None = None
        self.router: Any = SimpleNamespace(
            send=self._send, sender_host="", guard=SimpleNamespace(displaced_at_s=-math.inf)
        )
        self.router.guard.cut_off = lambda connection: self.inboxes.pop(connection, None)
        self.router.gatekeeper = SimpleNamespace(last_refusal=("", -math.inf))
        patch.setattr("time.monotonic", lambda: self.now_s)
        patch.setattr("secrets.randbelow", draw.randrange)
        patch.setattr(
            "shutil.disk_usage",
            lambda folder: SimpleNamespace(free=0 if folder in self.full_disks else math.inf),
        )
        patch.setattr("drlctl.releases.candidate.parse_site_config", parse_once)
        patch.setattr("drlctl.site.site_config.parse_site_config", parse_once)
        patch.setattr(files, "write_atomically", self._write)
        patch.setattr(
            JobThread, "submit", lambda thread, job: thread.done.append(thread._perform(job))
        )
        patch.setattr(ReleaseFolder, "check_files", lambda *_: None)
        prepare_site(self.folder, hosts=["hub"])
        self.key = read_site_key(self.folder)

    def _write(self, path: Path, data: bytes) -> None:
        if any(map(path.is_relative_to, self.full_disks)):
            raise OSError(errno.ENOSPC, "No space left on device")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_name("new").write_bytes(data)
        path.with_name("new").replace(path)

    def _send(self, connection: bytes, frames: Any) -> bool:
        self.inboxes.get(connection, deque()).append(frames)
        return connection in self.inboxes

    def connect(self) -> bytes:
        connection = b"%d" % next(self.ids)
        self.inboxes[connection] = deque()
        return connection

    def admits(self, key: OwnKey) -> bool:
        if self.daemon is not None:
            self.keyring.refresh()
        return self.daemon is not None and self.keyring.find_holder(key.curve_public) is not None

    def tell(self, key: OwnKey, connection: bytes, message: Message) -> None:
        self.router.sender = self.keyring.find_holder(key.curve_public)
        # The list of keys is damaged, so the guard ends all connections.
        if self.router.sender is None:
            self.inboxes.clear()
            return
        self.daemon._answer(self.router, connection, to_frames(message))

    def ask(self, key: OwnKey, message: Message) -> Any:
        connection = self.connect()
        self.tell(key, connection, message)
        return from_frames(self.inboxes.pop(connection)[0], MAX_LIST_BYTES)[0]

    def start_controller(self) -> None:
        if self.daemon is None:
            self.daemon = Daemon(self.folder)
            self.keyring = Keyring(self.folder / "keys")

    def kill_controller(self) -> None:
        if self.daemon is not None:
            self.daemon._source.close()
            self.daemon._waker.close()
        self.daemon = None
        self.inboxes.clear()

    def restore(self, backup: Path) -> None:
        self.kill_controller()
        shutil.rmtree(self.folder)
        shutil.copytree(backup, self.folder)

    def join(self, name: str, tier: Tier, shared_token: str = "") -> bool:
        """Whether the controller has admitted the machine."""
        token = decode_token(shared_token or issue_token(self.folder, tier, 60.0)[0]).key
        key = OwnKey(self.draw.randbytes(32))
        if not self.admits(token):
            return False

        membership = self.ask(
            token,
            JoinQuery(
                request_id=0, name=name, key=key.public, proof=key.sign(to_sign(token.public))
            ),
        )
        machine = self.machines[name] = VirtualMachine(self, name, tier, key)
        options = NodeOptions(listen="tcp://10.0.0.1:7000")
        save_machine(
            machine.folder,
            Machine(
                controller_key="",
                controller_host="hub",
                controller_port=1,
                membership=membership,
                options=options,
            ),
        )
        machine.start()
        return True

    def release(self, victim: str = "", site_config: str = "") -> str:
        """Order a new version of the model, and return the hash of its release."""
        manifest = StoredFile(path="manifest", sha256="0" * 64, num_bytes=1)
        model = ReleasedModel(model="net", version=str(next(self.ids)), manifest=manifest)
        folder = ReleaseFolder(self.folder)
        stored = folder.add(
            Release(number=1, models=(model,), policies={}, site_config=site_config), self.key
        )
        folder.order(stored.release.number, "direct")
        self.victims[stored.file.sha256] = victim
        self.limits[stored.file.sha256] = read_limits(site_config)
        return stored.file.sha256

    def pass_time(self, seconds: float) -> None:
        """All machines have a turn, in any order, and then the controller."""
        self.now_s += seconds
        if self.daemon is not None:
            self.daemon._ticked_at_s = self.daemon._caught_up_at_s = self.now_s
        for machine in self.draw.sample(list(self.machines.values()), len(self.machines)):
            machine.take_turn()
        if self.daemon is not None:
            self.daemon._releases.take_loaded()
            self.daemon._check(self.router)
            self.daemon._roll_out(self.router)

    @property
    def release_in_use(self) -> str:
        return self.daemon._supervisor.loaded.file.sha256 if self.daemon is not None else ""

    def list_unconfirmed(self) -> list[str]:
        return [
            name
            for names in self.ask(self.key, StatusQuery(request_id=0)).unconfirmed.values()
            for name in names
        ]

    def find_problems(self) -> list[Problem]:
        return self.daemon._supervisor.find_problems(self.now_s)


class VirtualMachine:
    """The part of a node's process that follows memberships and releases."""

    def __init__(self, site: VirtualSite, name: str, tier: Tier, key: OwnKey) -> None:
        self.site = site
        self.name = name
        self.tier = tier
        self.key = key
        self.folder = site.folder.with_name(name)
        self.has_power = self.has_link = True
        self._follower = self._node = b""
        self.received = DEFAULT_LIMITS
        """The last limits that have reached it, in any of its lives."""
        self.clock_error_s = 0.0
        self.saved_bytes = 0.0
        """The traffic that it has spent until the last time when it could write to its disk."""

    @property
    def limits(self) -> RequestLimits:
        return self._releases._node.limits

    def _use_own_clock(self) -> Any:
        return mock.patch("time.time", return_value=time.time() + self.clock_error_s)

    def _spend(self) -> None:
        """Use all traffic that the budget allows."""
        self.ledger.advance(self.limits.goals, self.site.now_s)
        traffic = self.ledger.balance.traffic
        if traffic.limit and not accounts.is_used_up(traffic):
            self._sent_bytes += int(traffic.limit / 50)
            self.ledger.correct_traffic(self._sent_bytes)
        if self.folder not in self.site.full_disks:
            self.saved_bytes = traffic.spent.total
            if self.ledger.has_news:
                self.ledger.has_news = False
                with self._use_own_clock():
                    save_ledger(self.folder / "ledger.json", msgspec.to_builtins(self.ledger))

    @property
    def peers(self) -> set[str]:
        return {holder.name for holder in read_allowed(self.folder / "keys")} - {"controller"}

    @property
    def release(self) -> str:
        return self._releases.present.ref.sha256 if self._releases.present.ref else ""

    def start(self) -> None:
        """Begin with nothing but the disk."""
        self.disconnect()
        self.has_power = True
        self.instance = str(next(self.site.ids))
        self._member = RunningMember(self.folder, read_machine(self.folder))
        self._record = ReleaseRecord(self.folder / "release.json")
        last = self._record.last
        limits = decode_limits(
            self._record.limits, self.site.limits[last.sha256] if last else DEFAULT_LIMITS
        )
        self._releases = Releases(make_node().node, HeldRelease(last, {}, limits=limits))
        self._sent_bytes = 0
        with self._use_own_clock():
            self.ledger = load_ledger(self.folder / "ledger.json")

        if self._record.last is not None:
            self._record.begin_probation(self._record.last)
            self._record.end_loading(self.site.now_s)

    def disconnect(self) -> None:
        """The messages on their way are lost."""
        self.site.inboxes.pop(self._follower, None)
        self.site.inboxes.pop(self._node, None)

    def take_turn(self) -> None:
        site = self.site
        if not self.has_power:
            return
        if self._record.is_due(site.now_s):
            self._record.update(site.now_s)
        if not {self._follower, self._node} <= site.inboxes.keys():
            self.disconnect()
            self._releases.is_connected = False
            if self.has_link and site.admits(self.key):
                self._follower = site.connect()
                self._node = site.connect()
                site.tell(self.key, self._follower, make_query(self._member.machine))

        self._follow_membership()
        while site.inboxes.get(self._node):
            rollout = from_frames(site.inboxes[self._node].popleft())[0]
            if rollout.limits:
                self.received = msgspec.json.decode(rollout.limits, type=RequestLimits)
            self._perform(self._releases.on_rollout(rollout, site.now_s))

        self._spend()
        self._perform(self._releases.advance(site.now_s))
        if self._node in site.inboxes:
            site.tell(self.key, self._node, self._make_report())

    def _follow_membership(self) -> None:
        inbox = self.site.inboxes.get(self._follower)
        try:
            if membership := exchange(
                SimpleNamespace(monitor=None, recv=lambda: inbox.popleft() if inbox else None), None
            ):
                self._member.follow(membership)
        except NotAllowed as exc:
            self._member.leave(str(exc))
        except MalformedMessage:
            return
        self._member.save()

    def _make_report(self) -> Message:
        own = self._member.condition
        condition = Condition(
            self.instance, own.membership, {kind: text for kind, text in own.faults.items() if text}
        )
        if self.tier == "device":
            return DeviceReport(
                name=self.name,
                emulated=False,
                nodes=(),
                links=(),
                ended=(),
                release=self._releases.view,
                condition=condition,
            )

        return NodeReport(
            name=self.name, tier=self.tier, release=self._releases.view, condition=condition
        )

    def _perform(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            if isinstance(instruction, KeepRelease):
                self._record.keep(instruction.ref)
            elif isinstance(instruction, KeepLimits):
                self._record.keep_limits(instruction.limits)
            elif isinstance(instruction, LoadRelease):
                self._load(instruction)

    def _load(self, job: LoadRelease) -> None:
        error = "the disk is full" if self.folder in self.site.full_disks else ""
        if self.tier == "device" and job.ref.sha256 in self.site.unloadable:
            error = "an operator is not supported"

        try:
            self._record.check(job.ref)
        except InvalidRelease as exc:
            error = str(exc)

        if not error:
            self._record.begin_probation(job.ref)
            self._record.end_loading(self.site.now_s)
            if self.site.victims[job.ref.sha256] == self.name:
                self.start()
                return

        self._perform(
            self._releases.on_loaded(
                ReleaseLoaded(ref=job.ref, error=error, at_s=self.site.now_s), {}
            )
        )
