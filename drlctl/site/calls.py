"""The thread with which a device runs episodes and tells its status, for a command.

That command runs on the controller's host. It sends an order, such as to load or to play an
episode. A call is one message with a part of the encoded order. The controller passes calls on
(relay.py). An `EpisodePlayer` (player.py) joins the parts, and carries the order out.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.messages import DeviceCall, DeviceReply
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import to_frames

if TYPE_CHECKING:
    from drlctl.site.player import EpisodePlayer


class CallAnswerer:
    """Answers calls one after another.

    A new call ends an episode that is being played, because nobody waits for that any more.

    `address`: the address of the device's node. `wake` is called when a reply is added to
    `replies`. Call `close` at the end.
    """

    def __init__(
        self, address: str, allowed_policies: Sequence[str], wake: Callable[[], None]
    ) -> None:
        self._address = address
        self._allowed_policies = allowed_policies
        self._thread = JobThread("calls", self._answer, wake)
        self.replies = self._thread.done
        """The frames of the replies that are yet to be sent."""
        self._newest: DeviceCall | None = None
        """The call that has arrived last. If it is not `_present`, a running episode ends."""
        self._present: DeviceCall | None = None
        """The call that the thread works on, or has answered last."""
        self._last_reply: list[Frame] = []
        self._players: dict[int, EpisodePlayer] = {}
        """The id of a command (`DeviceCall.caller`) -> its episode player.

        Only the latest command has one.
        """

    def take(self, call: DeviceCall, tensors: Sequence[np.ndarray]) -> None:
        """Queue a call. If it comes twice, it is carried out once and answered twice."""
        self._newest = call
        self._thread.submit((call, b"".join(tensor.tobytes() for tensor in tensors)))

    def close(self) -> None:
        """End the episode and the thread."""
        self._newest = None
        self._thread.close()
        self._close_player()

    def _close_player(self) -> None:
        if self._players:
            self._players.popitem()[1].close()

    def _answer(self, job: tuple[DeviceCall, bytes]) -> list[Frame]:
        from drlctl.site.player import EpisodePlayer  # so that a device starts without it

        call, part = job
        if call == self._present:
            return self._last_reply
        self._present = call
        try:
            if call.caller not in self._players:
                self._close_player()
                self._players[call.caller] = EpisodePlayer(
                    self._address, self._allowed_policies, self._check_wanted
                )
            self._last_reply = to_frames(
                DeviceReply(request_id=call.request_id),
                [self._players[call.caller].answer(call, part)],
            )
        # Whatever an order causes, the caller hears of it and the device goes on.
        except Exception as exc:  # noqa: BLE001
            self._close_player()
            self._last_reply = to_frames(
                DeviceReply(request_id=call.request_id, error=f"{type(exc).__name__}: {exc}"[:1000])
            )
        return self._last_reply

    def _check_wanted(self, _num_ended: int) -> None:
        """End the running episode if another call has arrived, or after `close`.

        The player calls this while it plays.
        """
        if self._newest != self._present:
            raise SystemFailure("the episode was ended early")
