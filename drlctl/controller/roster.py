"""The list of devices that report to a controller."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import NamedTuple

from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import DeviceReport

MAX_DEVICES = 2000
"""Further devices get the policy, but their reports are not read."""


class Sender(NamedTuple):
    """The origin of a message."""

    connection: bytes
    """ZeroMQ's id, which the sender can choose."""
    holder: Holder | None = None
    """Of its key; None without keys."""

    @property
    def bound_name(self) -> str:
        """The name of its key.  Empty if it may name itself: without keys, or with the controller's own, which may do everything."""
        return "" if self.holder is None or self.holder.is_self else self.holder.name

    @property
    def device_id(self) -> str:
        """The same for all connections of a key with a bound name."""
        return self.holder.key if self.holder is not None and self.bound_name else f"connection {self.connection.hex()}"


@dataclass(slots=True)
class ReportingDevice:
    """A device that sends reports."""

    name: str
    """That of its key, else its own, with a number if another device has the same."""
    sender: Sender
    """Of its last report."""
    report: DeviceReport
    heard_at_s: float
    wanted_name: str = ""


class Roster:
    """One thread calls the methods.  Others may read `devices`."""

    def __init__(self) -> None:
        self.devices: dict[str, ReportingDevice] = {}
        """By `Sender.device_id`."""
        self._names: set[str] = set()

    def hear(self, sender: Sender, report: DeviceReport, at_s: float) -> ReportingDevice | None:
        """Keep a device's last report.  None if there is no room for the device.

        A device that has connected again gets its name back when its old connection is forgotten.
        """
        known = self.devices.get(sender.device_id)
        if known is None and len(self.devices) >= MAX_DEVICES:
            return None
        wanted = sender.bound_name or report.name
        if known is not None and known.wanted_name == wanted and wanted in self._names:
            name = known.name
        else:
            self._names -= {known.name} if known is not None else set()
            names = itertools.chain([wanted], (f"{wanted} ({number})" for number in itertools.count(2)))
            name = next(free for free in names if free not in self._names)
            self._names.add(name)
        device = ReportingDevice(name, sender, report, at_s, wanted)
        self.devices[sender.device_id] = device
        return device

    def drop(self, device_id: str) -> None:
        """Forget a device."""
        self._names.remove(self.devices.pop(device_id).name)
