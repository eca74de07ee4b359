"""The senders of messages to a controller, and the devices among them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import DeviceReport


class Sender(NamedTuple):
    """The origin of a message."""

    connection: bytes
    """ZeroMQ's id, which the sender can choose."""
    holder: Holder | None = None
    """The holder of the sender's key; None without keys."""

    @property
    def bound_name(self) -> str:
        """The name of the sender's key.

        Empty if the sender may name itself: without keys, or with the controller's own key.
        """
        if self.holder is None or self.holder.is_self:
            return ""
        return self.holder.name

    @property
    def device_id(self) -> str:
        """An id of the sender: its key if that has a bound name, else its connection."""
        if self.holder is not None and self.bound_name:
            return self.holder.key
        return f"connection {self.connection.hex()}"


@dataclass(slots=True)
class ReportingDevice:
    """A device that sends reports."""

    name: str
    """The name of the device's key, or else the name that the device reports."""
    sender: Sender
    """The sender of the device's last report."""
    report: DeviceReport
    heard_at_s: float
