"""A device, an edge and a cloud in virtual time, with exact durations.

Tests can therefore compute their expectations by hand.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.events import Run, Send
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.messages import Decided, Decision, Message, Observation, Outcome
from drlctl.runtime.node.build import Machine
from tests.support.core.machines import (
    Decide,
    decision,
    make_device,
    make_spec,
    server_of,
    tiny_manifest,
)
from tests.support.faults.machines import upstream
from tests.support.faults.network import CLOUD, DEVICE, EDGE, Network, Process

ON_DEVICE, ON_EDGE, IN_CLOUD = decision((3, 3)), decision((0, 3)), decision((0, 0))
PLACES = {DEVICE: ON_DEVICE, EDGE: ON_EDGE, CLOUD: IN_CLOUD}
JOB_S = 0.1
DELAY_S = 0.001


class ExactSite(Network):
    """The full model takes JOB_S on each machine, and a message DELAY_S on each link.

    `policy`: a function, or its only decision. `identities`: changed fields of the nodes'
    identities, by tier.
    """

    names = (DEVICE, EDGE, CLOUD)
    client_decides = False

    def __init__(
        self,
        policy: Decide | Decision,
        *,
        has_cloud: bool = True,
        max_in_flight: int = 64,
        manifest: Manifest | None = None,
        **identities: dict[str, Any],
    ) -> None:
        self.seen: list[Observation] = []
        self.messages: list[Message] = []
        """All messages between nodes."""
        self.started: defaultdict[str, list[int]] = defaultdict(list)
        """Tier -> the requests whose jobs it has started."""
        self.slowdown = 1.0
        """How many times as long as expected all jobs take."""
        self._policy = policy
        self._has_cloud = has_cloud
        self._max_in_flight = max_in_flight
        self._manifest = manifest or tiny_manifest()
        self._identities = identities
        super().__init__(seed=0)
        self.device = self.processes[DEVICE].machine
        self.wait(0.55)

    def make(self, name: str) -> Machine:
        slowdown = JOB_S / self._manifest.full_reference_s
        spec = replace(
            make_spec(name, slowdown, max_waiting=64),
            has_fixed_times=True,
            upstream_slowdowns=(slowdown, slowdown),
        )
        spec = replace(spec, **self._identities.get(name, {}))
        if name == DEVICE:
            return make_device(
                fallback=self._ask_policy,
                spec=spec,
                max_in_flight=self._max_in_flight,
                manifest=self._manifest,
            )

        up = upstream() if name == EDGE and self._has_cloud else None
        return server_of(spec, HostedModels([self._manifest]), up, Downstream())

    def time_run(self, name: str, run: Run) -> float:
        self.started[name].append(run.request_id)
        return (
            self.slowdown
            * run.slowdown
            * run.scale
            * self._manifest.sum_reference_s(run.variant, run.start, run.stop, run.exit)
        )

    def time_message(self, send: Send) -> float:
        self.messages.append(send.message)
        return DELAY_S

    def _ask_policy(self, observation: Observation) -> Decision:
        self.seen.append(observation)
        return self._policy if isinstance(self._policy, Decision) else self._policy(observation)

    def _decide(self, sender: Process, observation: Observation) -> None:
        self.clock.at(
            self.clock.now_s,
            self.tell,
            Decided(request_id=observation.request_id, decision=self._ask_policy(observation)),
        )

    def request(
        self,
        deadline_s: float = 5.0,
        *,
        given: Decision | None = None,
        number: int = 1,
        **fields: Any,
    ) -> None:
        """Send requests now. Their ids count from 0."""
        for _ in range(number):
            self.submit(len(self.sent), given, deadline_s, **fields)

    def wait(self, duration_s: float) -> None:
        self.clock.run(self.clock.now_s + duration_s)

    def finish(self) -> list[Outcome]:
        """Wait until the device has no requests, and return the outcomes by request id."""
        while self.device.requests:
            self.clock.step()
        return [
            outcome for _, responses in sorted(self.outcomes.items()) for _, outcome in responses
        ]

    def list_messages(self, kind: type) -> list[Any]:
        return [message for message in self.messages if isinstance(message, kind)]
