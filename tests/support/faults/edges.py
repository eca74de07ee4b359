"""A device with several edges, in virtual time."""

from __future__ import annotations

from collections import Counter

import msgspec

from drlctl.runtime.core.events import Announced, ConnectionChanged, Send, Source
from drlctl.runtime.core.routes import Routing
from drlctl.runtime.messages import Offer, Rollout
from drlctl.runtime.node.build import Machine
from tests.support.core.machines import decision, release_move
from tests.support.faults import machines
from tests.support.faults.network import DEVICE, EDGE, OTHER, Network, Process

A, B, ALSO_A = "tcp://a:1", "tcp://b:1", "tcp://a:2"
AT = {A: EDGE, B: OTHER, ALSO_A: EDGE}


class Edges(Network):
    """A network whose device can reach both edges, the first at two addresses."""

    def __init__(
        self,
        seed: int,
        listed: tuple[str, ...] = (A, B),
        trusted: tuple[str, ...] = (),
        routing: Routing = "home",
    ) -> None:
        self._routing = routing
        self._listed, self.trusted = listed, set(trusted)
        self.contacted: set[str] = set()
        self.num_offers = 0
        self.offered: dict[str, dict[str, str]] = {}
        """Edge -> the models that it offers instead of its own."""
        self._open: set[tuple[str, Process, Process]] = set()
        super().__init__(seed)
        self._connect()
        self.wait(0.3)

    def make(self, name: str) -> Machine:
        if name == DEVICE:
            return machines.device(
                listed=self._listed, trusts=self.trusted.__contains__, routing=self._routing
            )
        return (
            machines.edge(instance=f"{name} {self.rng.random()}")
            if name in AT.values()
            else super().make(name)
        )

    def _connect(self) -> None:
        """Open and close the device's connections, as its sockets do."""
        device = self.processes[DEVICE]
        now = {
            (address, device, self.processes[AT[address]])
            for address in device.edges or self._listed
            if address in AT
        }
        now = {one for one in now if one[2].alive}
        for change, connections in (("closed", self._open - now), ("opened", now - self._open)):
            for address, process, _ in sorted(connections, key=lambda one: one[0]):
                process.handle(
                    ConnectionChanged(
                        source="up", peer=address.encode(), change=change, at_s=self.clock.now_s
                    )
                )

        self._open = now
        self.clock.at(self.clock.now_s + 0.01, self._connect)

    def send(self, sender: Process, send: Send) -> None:
        self.num_offers += isinstance(send.message, Offer)
        if sender.name in self.offered and isinstance(offer := send.message, Offer):
            send = msgspec.structs.replace(
                send, message=msgspec.structs.replace(offer, models=self.offered[sender.name])
            )
        super().send(sender, send)

    def _route(self, sender: Process, send: Send) -> tuple[Process | None, Source, bytes]:
        if sender.name == DEVICE:
            self.contacted.add(send.peer.decode())
            return (
                self.processes.get(AT.get(send.peer.decode(), "")),
                "down",
                sender.peer + b"|" + send.peer,
            )

        peer, _, address = send.peer.partition(b"|")
        return (
            (self.processes[DEVICE], "up", address)
            if peer == self.processes[DEVICE].peer
            else super()._route(sender, send)
        )

    def wait(self, duration_s: float = 2.5) -> dict[str, str]:
        """Let time pass. Returns the states of the device's edges."""
        self.clock.run(self.clock.now_s + duration_s)
        return {
            edge.address: edge.state
            for edge in self.processes[DEVICE].machine.status(0, self.clock.now_s).edges
        }

    def load(self, *, is_pinned: bool = True) -> None:
        """Plan 40 requests in 1.5 s. Pinned ones must use an edge, and are never tried again."""
        for request_id in range(40):
            self.clock.at(
                self.clock.now_s + self.rng.uniform(0, 1.5),
                self.submit,
                request_id,
                decision((0, 3)) if is_pinned else None,
                2.0,
            )

    def statuses(self) -> Counter[str]:
        return Counter(
            outcome.status for responses in self.outcomes.values() for _, outcome in responses
        )

    def results(self, name: str) -> int:
        return self.processes[name].machine.node.counters["results"]

    def announce(self, *addresses: str) -> None:
        self.processes[DEVICE].handle(Announced(addresses=addresses, at_s=self.clock.now_s))

    def redirect(self, name: str, target: str) -> None:
        release_move(self.processes[name].machine.node, target)
        self.processes[name].receive("controller", machines.CONTROLLER, Rollout())
