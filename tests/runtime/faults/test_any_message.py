"""Fuzz test: no message makes a state machine raise, hang or wait for an impossible time, whatever
arrived before.
"""

from __future__ import annotations

import collections
import random
import traceback

import pytest

from drlctl.runtime.core.events import Event, Instruction, Received, Send, Tick
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import Message, Offer
from drlctl.runtime.node.build import Machine
from drlctl.runtime.transport.frames import count_frame_bytes, to_frames, unseal
from tests.support.faults.invariants import check_invariants
from tests.support.faults.machines import CONTROLLER, EDGES, Worker, every_machine
from tests.support.faults.messages import TYPES, mutated, random_message
from tests.support.faults.seeds import seed_cases

MESSAGES = 300
"""Messages that one machine gets. Each seed is a new machine of each kind."""
SENDERS = [("down", b"a"), ("down", b"b"), ("up", b""), ("controller", CONTROLLER)]


class Host:
    """Carries out a machine's instructions, some of them later than the next messages."""

    def __init__(self, machine: Machine, rng: random.Random) -> None:
        self.machine, self._rng = machine, rng
        self._worker = Worker(machine.node.spec.tier, rng)
        self._waiting: collections.deque[Instruction] = collections.deque()

    def take(self, event: Event) -> None:
        """Handle an event, and some of the instructions that wait."""
        self._handle(event)
        for _ in range(self._rng.randrange(4)):
            if (
                self._waiting
                and (done := self._worker.perform(self._waiting.popleft(), event.at_s)) is not None
            ):
                self._handle(done)
        if self.machine.next_tick_at_s <= event.at_s:
            self._handle(Tick(at_s=event.at_s))

    def _handle(self, event: Event) -> None:
        out = self.machine.handle(event)
        check_invariants(self.machine, event, out)
        for instruction in out:
            if isinstance(instruction, Send):
                assert instruction.sending_s == instruction.sending_s, "a message takes NaN seconds"
                assert instruction.frames, "a message cannot be encoded"
            else:
                self._waiting.append(instruction)


def draw_sender(machine: Machine, message: Message, rng: random.Random) -> tuple[str, bytes]:
    """A random (source, peer). A device with several edges hears one of them by its address."""
    source, peer = rng.choice(SENDERS)
    has_named_edges = EDGES[0].encode() in machine.node.peers.by_name
    if has_named_edges and (source == "up" or isinstance(message, Offer)):
        return "up", rng.choice(EDGES).encode()
    return source, peer


@pytest.mark.slow
@pytest.mark.parametrize("seed", seed_cases(12, num_short=4))
def test_no_message_makes_a_machine_raise(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Errors are handled (`NodeMachine.on_fault`), but each is a fault in the program."""

    def fail(node: NodeMachine, event: Event, exc: Exception) -> list[Instruction]:
        cause = event.message if isinstance(event, Received) else event
        raise AssertionError(
            f"{node.spec.tier}: {cause!r:.1500}\n" + "".join(traceback.format_exception(exc)[-4:])
        )

    monkeypatch.setattr(NodeMachine, "on_fault", fail)
    rng = random.Random(seed)
    reached = set()
    for machine in every_machine().values():
        host, at_s = Host(machine, rng), 1000.0
        for _ in range(MESSAGES):
            at_s += rng.choice([0.001, 0.001, 0.05])
            made = random_message(rng.choice(TYPES), rng)
            if made is None:
                continue
            try:
                frames = mutated([bytes(frame) for frame in to_frames(*made)], rng)
                message, payload = unseal(frames)
            except MalformedMessage, OverflowError:
                continue
            source, peer = draw_sender(machine, message, rng)
            reached.add(type(message))
            host.take(
                Received(
                    source=source,
                    message=message,
                    payload=payload,
                    num_bytes=count_frame_bytes(frames),
                    at_s=at_s,
                    peer=peer,
                )
            )
        assert not machine.node.counters["faults"], "the flow of a request has raised"
    assert len(reached) > len(TYPES) * 0.9
