"""A federated round with secure aggregation.

Its steps are keys, shares, masked updates, and the unmasking of their sum.

Each client hides its update under random masks, splits their secrets into shares, and seals
(encrypts) a share for each other client. The survivors are the clients whose updates arrive. When a
quorum of them has revealed their shares, the server can unmask the sum. A client that misses a step
is out of the round, and so is one that restarts during it, because its secrets are lost.

Source: Bonawitz et al., CCS 2017, figure 4.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import (
    KeyBook,
    KeyShares,
    Masking,
    MaskingCost,
    MaskKeys,
    Revealed,
    Round,
    Survivors,
)
from drlctl.runtime.training.aggregation.update import cap_claimed_examples
from drlctl.runtime.training.common.calls import RETRY_S, Invocation, JobNode, Parcel
from drlctl.runtime.training.federated.rounds import FederatedRound
from drlctl.runtime.training.federated.tasks import Aggregated
from drlctl.runtime.training.secure.masking.key_agreement import is_usable_key
from drlctl.runtime.training.secure.tasks import AnswerMasking, Unmask


def accept_masking(node: JobNode) -> None:
    """Let a client answer the steps of the protocol. Only its trainer has the secrets."""

    async def answer(message: Masking | KeyBook | Survivors, _: Invocation) -> Parcel:
        return Parcel((await node.compute(AnswerMasking(message=message))).message)

    node.handlers |= dict.fromkeys((Masking, KeyBook, Survivors), answer)


class SecureRound(FederatedRound):
    """The server's side of one round."""

    async def collect(self) -> None:
        """Exchange keys and shares, and collect masked updates.

        A comparison of versions sums masked outcomes in their place.
        """
        if self.order.scoring == "only":
            await super().collect()
            return

        node = self.node
        orders = await self._exchange_keys()
        self._exchange_s = node.now_s - self._began_at_s
        self._up_bytes = node.up_bytes.total()
        self._down_bytes = node.down_bytes.total()
        await self._train(orders)
        if not self.order.trains:
            self.scores.by_class = []  # only the masked outcomes count
            self.scores.by_class = (await self.aggregate()).outcomes

    async def _exchange_keys(self) -> dict[str, Round]:
        """Return the order of each client that has shared its secrets.

        The order has the shares that the other clients have sealed for it.
        """
        order = self.order
        claims = {
            name: self.node.members[name].joined.num_examples if order.trains else 1
            for name in self.drawn
        }
        examples = cap_claimed_examples(claims, self.node.job.max_claim)
        self._factors = {name: count / max(examples.values()) for name, count in examples.items()}
        self._numbers = numbers = {name: number for number, name in enumerate(self.drawn, start=1)}
        places = {
            name: Masking(
                round=order.round,
                number=number,
                num_clients=len(numbers),
                threshold=self.quorum,
                weight=self._factors[name],
            )
            for name, number in numbers.items()
        }
        keys = await self._ask(
            places,
            MaskKeys,
            lambda _, reply: is_usable_key(reply.keys.seal) and is_usable_key(reply.keys.mask),
        )
        self._keys = {numbers[name]: reply.keys for name, reply in keys.items()}
        books = dict.fromkeys(keys, KeyBook(round=order.round, keys=self._keys))
        shares = await self._ask(
            books,
            KeyShares,
            lambda name, reply: set(reply.sealed) == set(self._keys) - {numbers[name]},
        )
        self._sharers = tuple(numbers[name] for name in shares)
        return {
            name: replace(
                order,
                sealed={
                    numbers[other]: reply.sealed[numbers[name]]
                    for other, reply in shares.items()
                    if other != name
                },
            )
            for name in shares
        }

    async def aggregate(self) -> Aggregated:
        """Have the survivors reveal their shares, and compute new weights from the unmasked sum.

        Raises RoundFailed.
        """
        node = self.node
        masked = self._plan_aggregation()
        survivors = {self._numbers[name] for name in self.updates}
        dropped = set(self._sharers) - survivors
        began_at_s = node.now_s
        updates_bytes = node.up_bytes.total() - self._up_bytes
        weights_bytes = node.down_bytes.total() - self._down_bytes
        calls = dict.fromkeys(
            self.updates, Survivors(round=self.order.round, numbers=tuple(survivors))
        )
        revealed = await self._ask(
            calls,
            Revealed,
            lambda _, reply: set(reply.own_seeds) == survivors and set(reply.mask_keys) == dropped,
        )
        cost = MaskingCost(
            up_bytes=node.up_bytes.total() - updates_bytes,
            down_bytes=node.down_bytes.total() - weights_bytes,
            exchange_s=self._exchange_s,
            reveal_s=node.now_s - began_at_s,
        )
        task = Unmask(
            masked=masked,
            threshold=self.quorum,
            numbers=self._numbers,
            weights=self._factors,
            keys=self._keys,
            sharers=self._sharers,
            revealed={self._numbers[name]: reply for name, reply in revealed.items()},
        )
        return replace(await node.compute(task), masking=cost)

    async def _ask[T](
        self, calls: Mapping[str, object], kind: type[T], is_valid: Callable[[str, T], bool]
    ) -> dict[str, T]:
        """One step of the protocol: the valid replies that come in time.

        Raises RoundFailed if they are no quorum.
        """
        node = self.node
        replies: dict[str, T] = {}

        async def ask(name: str) -> None:
            reply, _ = await node.call(
                name,
                lambda: Parcel(calls[name]),
                kind,
                node.now_s + node.job.step_deadline_s,
                RETRY_S,
            )
            if not is_valid(name, reply):
                raise RoundFailed(f"its {kind.__name__} message is invalid")
            replies[name] = reply

        def is_enough(pending: set[str]) -> bool:
            if len(replies) < self.quorum:
                return False
            return kind is Revealed or all(map(node.has_stalled, pending))

        # A survivor's update counts even if it reveals nothing.
        errors = {} if kind is Revealed else self.left_out
        await node.gather({name: ask(name) for name in calls}, errors, is_enough)
        if len(replies) < self.quorum:
            raise RoundFailed(
                f"secure aggregation failed: expected {kind.__name__} from {self.quorum} clients,"
                f" got {len(replies)}"
            )
        return replies
