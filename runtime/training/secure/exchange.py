"""The masking protocol of one round at the server: relays keys and shares, requests unmasking, and measures the cost.

    keys ──all, or enough in time──► shares ──all, or enough in time──► updates ──ask()──► revealing ──threshold──► revealed
      └──────────────── fewer than the threshold in time ─────────────────┴──────────────────┴──► lost, with a reason

Each client splits the secrets of its masks into shares, and seals (encrypts) a share for each other client. The survivors are the clients
whose updates arrive. When `threshold` of them have revealed their shares, the server can remove the masks from the sum.

A client that misses a step is out of the round, and so is one that restarts during it, because its secrets are lost. Repeated messages and
those of another step or round are ignored.
Source: Bonawitz et al., CCS 2017, figure 4.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Literal

from drlctl.runtime.messages import (
    FitJob,
    KeyBook,
    KeyPair,
    KeyShares,
    Masking,
    MaskingCost,
    MaskKeys,
    Message,
    Revealed,
    SealedShares,
    Survivors,
)
from drlctl.runtime.protocol.events import Instruction, Received
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.federated.tasks import Aggregate
from drlctl.runtime.training.secure.tasks import Unmask
from drlctl.runtime.transport.frames import count_frame_bytes

ExchangePhase = Literal["keys", "shares", "updates", "revealing", "revealed", "lost"]
Loss = Literal["too_few_keys", "too_few_shares", "too_few_revealed"]
"""The reason why an exchange has failed."""


class MaskExchange:
    """The server's side of one round.

    `number`: the round. `examples`: each sampled client -> its number of examples. `peer_of` returns a client's current connection.
    """

    def __init__(
        self,
        job: FitJob,
        number: int,
        examples: Mapping[str, int],
        threshold: int,
        ports: Ports,
        peer_of: Callable[[str], bytes],
        at_s: float,
    ) -> None:
        self._job = job
        self._round = number
        self._threshold = threshold
        self._ports = ports
        self._peer_of = peer_of
        self._numbers = {name: index for index, name in enumerate(examples, start=1)}
        """Client -> its number in the masking protocol, from 1."""
        largest = max(examples.values())
        self._weights = {name: count / largest for name, count in examples.items()}
        """Client -> weight of its update in the sum, in (0, 1]."""
        self.phase: ExchangePhase = "keys"
        self.loss: Loss | None = None
        """Why the exchange has failed, in the phase `lost`."""
        self.gone: set[str] = set()
        """Clients that have left the round, or whose updates cannot be unmasked."""
        self._keys: dict[str, KeyPair] = {}
        self._shares: dict[str, dict[int, bytes]] = {}
        """Sender -> recipient's number -> the shares that the sender has sealed for that recipient."""
        self._survivors: tuple[str, ...] = ()
        self._revealed: dict[str, Revealed] = {}
        self._up_bytes = self._down_bytes = 0
        self._since_s = at_s
        self._exchange_s = 0.0
        self._reveal_s = 0.0
        self.deadline_at_s = at_s + job.step_deadline_s

    def place(self, client: str) -> Masking:
        """Masking settings of a sampled client."""
        return Masking(
            number=self._numbers[client], num_clients=len(self._numbers), threshold=self._threshold, weight=self._weights[client]
        )

    def get_cost(self) -> MaskingCost:
        """Return the bytes and the time that masking has taken so far in this round."""
        return MaskingCost(up_bytes=self._up_bytes, down_bytes=self._down_bytes, exchange_s=self._exchange_s, reveal_s=self._reveal_s)

    def unmask(self, masked: Aggregate) -> Unmask:
        """The task that unmasks and aggregates the round's updates."""
        return Unmask(
            job=self._job.name,
            masked=masked,
            threshold=self._threshold,
            numbers=self._numbers,
            weights=self._weights,
            keys={self._numbers[name]: pair for name, pair in self._keys.items()},
            sharers=tuple(self._numbers[name] for name in self._shares),
            revealed={self._numbers[name]: answer for name, answer in self._revealed.items()},
        )

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """A client's keys, shares or revealed shares."""
        message = event.message
        if not isinstance(message, MaskKeys | KeyShares | Revealed) or message.round != self._round or message.client not in self._numbers:
            return []
        self._up_bytes += event.num_bytes
        match message:
            case MaskKeys(client=client, keys=keys):
                self._on_keys(client, keys)
            case KeyShares(client=client, sealed=sealed):
                self._on_shares(client, sealed)
            case Revealed():
                self._on_revealed(message, event.at_s)
        return self._advance(event.at_s)

    def give_up_on(self, client: str, at_s: float) -> list[Instruction]:
        """Stop waiting for the keys or shares of a client that has declined."""
        if self.phase in {"keys", "shares"}:
            self.gone.add(client)
        return self._advance(at_s)

    def tick(self, at_s: float) -> list[Instruction]:
        """At a step's deadline, exclude clients that have not answered."""
        if at_s < self.deadline_at_s:
            return []
        if self.phase == "revealing":
            self._lose("too_few_revealed")
        self.gone |= self._find_awaited()
        return self._advance(at_s)

    def ask(self, survivors: tuple[str, ...], at_s: float) -> list[Instruction]:
        """Ask the clients whose updates were received to unmask their sum."""
        self.phase = "revealing"
        self._survivors = survivors
        self._since_s = at_s
        self.deadline_at_s = at_s + self._job.step_deadline_s
        numbers = tuple(self._numbers[name] for name in survivors)
        return [self._send(name, Survivors(job=self._job.name, client=name, round=self._round, numbers=numbers)) for name in survivors]

    # ------------------------------------------------------------ steps

    def _on_keys(self, client: str, keys: KeyPair) -> None:
        if self.phase == "keys":
            self._keys[client] = keys  # a restarted client may replace its keys, which no client has used yet
        elif self._keys.get(client) != keys:
            self.gone.add(client)

    def _on_shares(self, client: str, sealed: dict[int, bytes]) -> None:
        others = {self._numbers[name] for name in self._keys} - {self._numbers[client]}
        if self.phase == "shares" and client in self._keys and client not in self._shares and set(sealed) == others:
            self._shares[client] = sealed

    def _on_revealed(self, message: Revealed, at_s: float) -> None:
        survivors = {self._numbers[name] for name in self._survivors}
        dropped = {self._numbers[name] for name in self._shares} - survivors
        fits = set(message.own_seeds) == survivors and set(message.mask_keys) == dropped
        if self.phase != "revealing" or message.client not in self._survivors or message.client in self._revealed or not fits:
            return
        self._revealed[message.client] = message
        if len(self._revealed) >= self._threshold:
            self.phase = "revealed"
            self.deadline_at_s = math.inf
            self._reveal_s = at_s - self._since_s

    def _find_awaited(self) -> set[str]:
        """Clients whose answer is missing in this step."""
        if self.phase == "keys":
            return set(self._numbers) - set(self._keys) - self.gone
        if self.phase == "shares":
            return set(self._keys) - set(self._shares) - self.gone
        return set()

    def _advance(self, at_s: float) -> list[Instruction]:
        if self.phase not in {"keys", "shares"} or self._find_awaited():
            return []
        if self.phase == "keys":
            return self._finish_keys(at_s)
        return self._finish_shares(at_s)

    def _finish_keys(self, at_s: float) -> list[Instruction]:
        self._keys = {name: self._keys[name] for name in self._numbers if name in self._keys and name not in self.gone}
        if len(self._keys) < self._threshold:
            return self._lose("too_few_keys")
        self.phase = "shares"
        self.deadline_at_s = at_s + self._job.step_deadline_s
        book = {self._numbers[name]: pair for name, pair in self._keys.items()}
        return [self._send(name, KeyBook(job=self._job.name, client=name, round=self._round, keys=book)) for name in self._keys]

    def _finish_shares(self, at_s: float) -> list[Instruction]:
        if len(self._shares) < self._threshold:
            return self._lose("too_few_shares")
        self.phase = "updates"
        self.deadline_at_s = math.inf
        self._exchange_s = at_s - self._since_s
        out = []
        for name in self._shares:
            sealed = {self._numbers[other]: boxes[self._numbers[name]] for other, boxes in self._shares.items() if other != name}
            out.append(self._send(name, SealedShares(job=self._job.name, client=name, round=self._round, sealed=sealed)))
        return out

    def _lose(self, loss: Loss) -> list[Instruction]:
        self.phase = "lost"
        self.loss = loss
        self.deadline_at_s = math.inf
        return []

    def _send(self, client: str, message: Message) -> Instruction:
        send = self._ports.down_control(self._peer_of(client), message)
        self._down_bytes += count_frame_bytes(send.frames)
        return send
