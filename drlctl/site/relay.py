"""The part of the controller that relays calls from its own host to devices, and their replies.

With a call, a command asks a device for its status, or to load or play an episode. A call is open
until the device has answered. A device may listen only on its loopback, or be behind NAT. So calls
take the connection on which the device follows its membership.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import DeviceCall, DeviceReply
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import to_frames
from drlctl.runtime.transport.sockets import Router


class _OpenCall(NamedTuple):
    caller: bytes
    """The id of the connection on which the command waits."""
    request_id: int
    frames: Sequence[Frame]


class Relay:
    """Keeps at most one open call for each device, and does not look into it."""

    def __init__(self) -> None:
        self._connections: dict[str, bytes] = {}
        """Name of a device -> the id of its connection at the controller's socket."""
        self._open: dict[str, _OpenCall] = {}

    def connect(self, router: Router, device: str, connection: bytes) -> None:
        """Note a device's new connection.

        It gets its open call again, because the old one may have lost the call or its reply.
        """
        self._connections[device] = connection
        if device in self._open:
            router.send(connection, self._open[device].frames)

    def forward(
        self,
        router: Router,
        sender: Holder,
        peer: bytes,
        message: DeviceCall | DeviceReply,
        frames: Sequence[Frame],
    ) -> None:
        """Pass on the `frames` of a message that came on the connection `peer`.

        `sender`: the holder of that connection's key.
        """
        if isinstance(message, DeviceReply):
            waiting = self._open.get(sender.name)
            if waiting is not None and waiting.request_id == message.request_id:
                router.send(self._open.pop(sender.name).caller, frames)
            return

        call = _OpenCall(peer, message.request_id, frames)
        if not sender.is_self:
            _refuse(
                router,
                call,
                "only the controller's own key may call a device; run this on its host",
            )
        elif message.device not in self._connections or not router.send(
            self._connections[message.device], frames
        ):
            _refuse(router, call, "it is not connected to the controller; see `drlctl status`")
        else:
            if message.device in self._open:
                _refuse(
                    router,
                    self._open[message.device],
                    "another command has taken it over; run one at a time",
                )
            self._open[message.device] = call


def _refuse(router: Router, call: _OpenCall, error: str) -> None:
    router.send(call.caller, to_frames(DeviceReply(request_id=call.request_id, error=error)))
