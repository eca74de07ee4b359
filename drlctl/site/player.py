"""Episodes that a device plays for a command on the controller's host.

The device plays them as one more client of its own node.

The inputs arrive before the episode, and the results leave after it. In between, the device's link
carries only what the policy sends, and requests keep arriving during an outage. The node checks
each decision against the site's limits, and reports none of these requests.

An order is one instruction of that command, such as `drlctl evaluate --site`. It arrives in one or
more DeviceCall messages, each with a part of its bytes. `EpisodePlayer` joins the parts, carries
the order out, and answers it:

    order           reply
    StatusQuery     StatusReport of the node
    LoadEpisode     None
    PlayEpisode     PlayedEpisode; None for a class or agent that the device's operator has not
                    allowed
    StepEpisode     SystemStep, for an agent that decides on the controller's host
    None            None; the device forgets the episode
"""

from __future__ import annotations

import tempfile
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from drlctl.agents.device.named_policies import PATIENCE_S, NamedPolicyProcess
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.learned.bundle import BundleFiles, open_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import find_heuristic
from drlctl.agents.policy import NoDecision, Policy
from drlctl.agents.rollout import PlayedEpisode, run_episode
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.owner_rules import OwnerRules
from drlctl.envs.cost.speeds import fit_to_speeds, read_reported_speeds
from drlctl.envs.live.system import LiveSystem
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import SampledRequests
from drlctl.runtime.artifacts.examples import EXAMPLES_NAME, load_examples
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.errors import InvalidDecision, MalformedMessage, SystemFailure
from drlctl.runtime.messages import (
    Decision,
    DeviceCall,
    Observation,
    Outcome,
    StatusQuery,
    StatusReport,
)
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

SPLIT = "test"
MAX_BYTES = 128 << 20
"""Largest size of an order or a reply.

It limits the memory that the inputs of an episode take on a device.
"""


class LoadEpisode(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The requests of one device in an episode."""

    scenario: Scenario
    """The episode's scenario. The device opens none of the files that it names."""
    profile: Profile
    manifest: Manifest
    examples: bytes
    """A file of examples (runtime/artifacts/examples.py) with the inputs of this episode."""
    arrival_s: list[float]
    example: list[int]
    """For each request, the index of its input in that file."""
    waits: bool
    """Whether the workload waits for an agent that is late."""


class PlayEpisode(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Asks the device to build a policy itself, and to play the loaded episode with it."""

    seed: int
    policy: str | Decision | BundleFiles | None
    """The name of a heuristic, class or agent, a fixed decision, or a bundle.

    None stands for the queue price, with the factors of `action_set`.
    """
    decisions: CostModel
    """The cost model of all allowed decisions."""
    action_set: CostModel = msgspec.field(name="catalogue")
    """The cost model of the candidates among which a learned policy chooses."""
    device: int
    """Index of the device in the episode."""


class StepEpisode(msgspec.Struct, frozen=True, tag=True):
    """One step of the loaded episode, for an agent that decides on the controller's host.

    It is a `reset` or an `execute` of the live system.
    """

    action: int | Decision
    """A seed starts the loaded episode, and a decision goes on with it."""


DeviceOrder = StatusQuery | LoadEpisode | PlayEpisode | StepEpisode | None


def pack_value(value: object) -> np.ndarray:
    """Encode an order or a reply as compressed MessagePack, uint8 [bytes]."""
    return np.frombuffer(zlib.compress(msgspec.msgpack.encode(value), 1), np.uint8)


def unpack_value(data: bytes, kind: Any) -> Any:
    """Decode the bytes of `pack_value` as a value of this type. Raises MalformedMessage."""
    try:
        return msgspec.msgpack.decode(zlib.decompressobj().decompress(data, MAX_BYTES), type=kind)
    except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as exc:
        raise MalformedMessage(
            f"cannot decode a call or its reply: {exc}; do both machines have the same drlctl?"
        ) from exc


class _AllowedPolicy(msgspec.Struct):
    """A class or an agent in a process of its own, as in a release. Each episode has a new one."""

    name: str
    process: NamedPolicyProcess

    def reset(self, seed: int) -> None:
        """Does nothing."""

    def decide(self, observation: Observation) -> Decision:
        """Raises NoDecision wherever a release would let the fallback decide."""
        try:
            return self.process.decide(observation, {})
        except (InvalidDecision, TimeoutError) as exc:
            raise NoDecision(str(exc)) from exc

    def observe(self, outcome: Outcome) -> None:
        self.process.outcomes.append(outcome)


class EpisodePlayer:
    """Carries out the orders of one caller on the node at `address`. Call `close` at the end.

    `check_wanted` is called after each request of an episode, and ends that episode by raising.
    """

    def __init__(
        self, address: str, allowed_policies: Sequence[str], check_wanted: Callable[[int], None]
    ) -> None:
        self._address = address
        self._allowed = {identify_code(target): target for target in allowed_policies}
        self._check_wanted = check_wanted
        self._received = bytearray()
        self._system: LiveSystem | None = None

    def answer(self, call: DeviceCall, part: bytes) -> np.ndarray:
        """Take a part of an order, and return the packed reply.

        Raises a DrlctlError, and whatever a wrong order causes.
        """
        self._received += part[: MAX_BYTES - len(self._received)]
        if call.has_more:
            return pack_value(None)
        data = bytes(self._received)
        self._received.clear()
        return pack_value(self._carry_out(unpack_value(data, DeviceOrder)))

    def close(self) -> None:
        """Forget the episode."""
        if self._system is not None:
            self._system.close()
        self._system = None

    def _carry_out(self, order: DeviceOrder) -> object:
        if isinstance(order, StatusQuery):
            return self._ask_status()
        if order is None or isinstance(order, LoadEpisode):
            self.close()
            if order is not None:
                self._system = self._load(order)
            return None
        if self._system is None:
            raise SystemFailure(
                "it has lost the episode, because it has started again or another command has used"
                " it"
            )
        if isinstance(order, PlayEpisode):
            return self._play(self._system, order)
        if isinstance(order.action, Decision):
            return self._system.execute(order.action)
        return self._system.reset(order.action)

    def _ask_status(self) -> StatusReport:
        with Context() as context, Session(context, self._address) as node:
            return node.status()

    def _load(self, order: LoadEpisode) -> LiveSystem:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, EXAMPLES_NAME).write_bytes(order.examples)
            examples = load_examples(Path(folder), SPLIT)

        example = np.array(order.example)
        requests = SampledRequests(
            arrival_s=np.array(order.arrival_s),
            example=example,
            perturbed=np.zeros_like(example, bool),
        )
        return LiveSystem(
            order.scenario,
            self._address,
            "",
            order.manifest,
            examples,
            profile=order.profile,
            guest_requests=requests,
            waits=order.waits,
        )

    def _play(self, system: LiveSystem, order: PlayEpisode) -> PlayedEpisode | None:
        """Play the loaded episode.

        Like a released policy, the policy gets the speeds that this device sees.
        """
        speeds = read_reported_speeds(self._ask_status().telemetry, order.action_set.model_version)
        decisions = fit_to_speeds(order.decisions, speeds)
        action_set = fit_to_speeds(order.action_set, speeds)
        fallback = QueuePrice(action_set)
        policy: Policy = fallback
        match order.policy:
            case str(name) if heuristic := find_heuristic(name):
                policy = heuristic(decisions, action_set)
            case str(name) if name in self._allowed:
                policy = _AllowedPolicy(
                    name, NamedPolicyProcess(self._allowed[name], decisions, action_set, PATIENCE_S)
                )
            case str():  # a class or an agent that the operator has not allowed
                return None
            case Decision() as decision:
                policy = Static("fixed", decision)
            case BundleFiles() as files:
                bundle = open_bundle(files, Path("BUNDLE"))
                policy = BundlePolicy(
                    bundle.replace_cost_model(fit_to_speeds(bundle.manifest.cost_model, speeds))
                )

        return run_episode(
            system,
            policy,
            order.seed,
            num_requests=system.num_requests,
            fallback=fallback,
            rules=OwnerRules(action_set, decisions),
            count=self._check_wanted,
            device=order.device,
        )
