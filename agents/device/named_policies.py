"""Runs a named policy, which decides a device's requests in place of drlctl's trained network.

A named policy is one of three things. Its `target` is the text that names it on the command line:

    a heuristic    one that comes with drlctl, such as `greedy`
    a class        the user's Python code: `module:Class` or `FILE.py:Class`
    an agent       the user's saved Stable-Baselines3 agent: `AGENT.zip`

A release, which brings a policy to the devices, only names a named policy (`identify_code`). The
device compares that name with those of the classes and agents that its operator has allowed
(`find_allowed`), and runs its own copy. So nothing that arrives is imported or unpickled.

device_policy.py runs a heuristic as a `NamedPolicy` in the node's process. It runs a class or an
agent as a `NamedPolicyProcess`, whose child process has the `NamedPolicy`. So the user's code can
neither stall nor end the node, which also stays free of torch.

A named policy gets two cost models, which are tables of each decision's times, bytes and errors.
`decisions` has all allowed decisions, and `action_set` has the at most 64 that are the actions of a
learned policy.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.device.model_policy import REFUSAL
from drlctl.agents.heuristics.selection import find_pinned_decision
from drlctl.agents.own_policies import CheckedPolicy, find_factory, find_heuristic
from drlctl.agents.policy import NoDecision
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.speeds import TierSpeed, fit_to_speeds
from drlctl.runtime.config.factories import find_allowed_code, identify_code
from drlctl.runtime.errors import InvalidDecision, InvalidInput, NotAllowed
from drlctl.runtime.messages import TIERS, Decision, Observation, Outcome, Tier

PATIENCE_S = 120.0
"""A named policy's process that is silent for this long counts as hung.

The time is enough to import torch on a small board.
"""
RESTART_S = 5.0
"""Least time between the last message to a process that has ended and its restart."""
MAX_OUTCOMES = 1000
"""Most outcomes that wait for a named policy that is busy."""


def allow_policy(target: str) -> str:
    """The entry of `allowed_policies` for a class or an agent, with an absolute path.

    Raises InvalidInput for a missing file.
    """
    if identify_code(target) == target:
        return target
    return str(Path(target).absolute())


def find_allowed(policy_spec: str, allowed: Sequence[str]) -> str:
    """The entry of `allowed` that a release calls `policy_spec`.

    Raises NotAllowed if there is none, and InvalidInput for a missing file.
    """
    if target := find_allowed_code(policy_spec, allowed):
        return target
    raise NotAllowed(
        f"{REFUSAL} {policy_spec} is not allowed here, or its file differs: copy it to the device,"
        " and run `drlctl join --allow-policy POLICY`"
    )


class NamedPolicy:
    """A heuristic, class or agent in this process, whose cost models have the speeds of the nodes.

    The policy is built anew when a tier reports its first speed. From then on it keeps its state,
    and sees a change of a speed in the `time_factor` of that node. Only a heuristic without a
    state is built anew for each change.
    """

    def __init__(self, target: str, decisions: CostModel, action_set: CostModel) -> None:
        """`target`: as on the command line.

        Raises InvalidInput if it cannot be imported or made.
        """
        self._target = target
        self._factory = find_factory(target)
        self._decisions = decisions
        self._action_set = action_set
        self._speeds: dict[Tier, TierSpeed] = {}
        self._factors = [1.0] * len(TIERS)
        """For each tier, its present computing time over that with which the policy was built."""
        self.outcomes: deque[Outcome] = deque(maxlen=MAX_OUTCOMES)
        """Outcomes that the policy observes before its next decision."""
        self._make(decisions, action_set)

    def make_twin(self) -> NamedPolicy:
        """A new instance of the same policy, which has followed no speeds yet."""
        return NamedPolicy(self._target, self._decisions, self._action_set)

    @property
    def pinned(self) -> Decision | None:
        """The policy's only decision, if it gets no failover."""
        return find_pinned_decision(self._policy.inner)

    def decide(self, observation: Observation, speeds: dict[Tier, TierSpeed]) -> Decision:
        """Decide one request.

        Raises InvalidDecision for a choice that is not allowed, and whatever the policy raises.
        """
        while self.outcomes:
            outcome = self.outcomes.popleft()
            if outcome.request_id in self._open:
                self._open.remove(outcome.request_id)
                self._policy.observe(outcome)

        self.follow(speeds)
        nodes = zip(observation.nodes, self._factors, strict=True)
        scaled = tuple(
            replace(node, time_factor=node.time_factor * factor) for node, factor in nodes
        )
        self._open.add(observation.request_id)
        decision = self._policy.decide(replace(observation, nodes=scaled))

        # Refuse a decision that needs an unreachable tier. It needs the tier after a cut if that
        # cut is before its last stage's end. A device with several routes to servers skips this
        # check, because `observation.nodes` describes only one of them. So does a pinned decision,
        # which must fail rather than be replaced.
        if not observation.routes and decision.pin is None:
            for tier, node, cut in zip(
                TIERS[1:], observation.nodes[1:], decision.cuts, strict=True
            ):
                if cut < self._action_set.exit_ends[decision.exit] and not node.reachable:
                    raise InvalidDecision(
                        f"{decision.label()} needs the {tier}, which the device cannot reach"
                    )
        return decision

    def follow(self, speeds: dict[Tier, TierSpeed]) -> None:
        """Take in the speeds of the tiers.

        Raises InvalidInput if the policy cannot be made with them.
        """
        if speeds == self._speeds:
            return
        action_set = fit_to_speeds(self._action_set, speeds)

        # A heuristic that has the method `choose` keeps no state between requests.
        is_stateless = find_heuristic(self._target) and hasattr(self._policy.inner, "choose")
        if is_stateless or speeds.keys() != self._speeds.keys():
            self._make(fit_to_speeds(self._decisions, speeds), action_set)

        self._speeds = speeds
        times_s = zip(_sum_times_s(action_set), self._times_when_built_s, strict=True)
        self._factors = [now_s / built_s for now_s, built_s in times_s]

    def _make(self, decisions: CostModel, action_set: CostModel) -> None:
        self._policy = CheckedPolicy(self._target, self._factory, decisions, action_set)
        self._policy.reset(int.from_bytes(os.urandom(3)))  # devices must not draw the same numbers
        self._times_when_built_s = _sum_times_s(action_set)
        self._open: set[int] = set()
        """The requests that this policy has seen, and whose outcomes it has not."""


def _sum_times_s(cost_model: CostModel) -> list[float]:
    """For each tier, the computing time of all decisions; 1 for a tier that none of them uses."""
    return [sum(getattr(cost_model, f"{tier}_s")) or 1.0 for tier in TIERS]


class NamedPolicyProcess:
    """A named policy in a child process, which handles one message at a time.

    The child ends with this object, or with this process.
    """

    _is_busy: bool
    """Whether the child has yet to answer the message of `_asked_at_s`."""
    _asked_at_s: float

    def __init__(
        self, target: str, decisions: CostModel, action_set: CostModel, budget_s: float
    ) -> None:
        """Wait until the named policy is ready.

        `budget_s`: the longest wait for a decision. Raises InvalidInput if it does not start.
        """
        self._arguments = (target, decisions, action_set)
        self._budget_s = budget_s
        self.outcomes: deque[Outcome] = deque(maxlen=MAX_OUTCOMES)
        """Outcomes that the policy observes before its next decision."""
        self._start()
        try:
            self._receive(PATIENCE_S)
        except (NoDecision, OSError, EOFError) as exc:
            self._stop()
            raise InvalidInput(
                f"{REFUSAL} {target} does not start: {str(exc) or 'its process has ended'}"
            ) from exc

    def decide(self, observation: Observation, speeds: dict[Tier, TierSpeed]) -> Decision:
        """Decide one request.

        Raises TimeoutError if the named policy is late or still busy, InvalidDecision, and
        NoDecision.
        """
        try:
            self._ask(observation, speeds)
            return msgspec.convert(self._receive(self._budget_s), Decision)
        except EOFError, ConnectionError:
            if time.monotonic() - self._asked_at_s > RESTART_S:
                self._stop()
                self._start()
            raise NoDecision("its process has ended, and starts again") from None

    def follow(self, speeds: dict[Tier, TierSpeed]) -> None:
        """Pass on the speeds of the tiers, and do not wait.

        Raises if the named policy is busy or has ended.
        """
        self._ask(None, speeds)

    def _ask(self, observation: Observation | None, speeds: dict[Tier, TierSpeed]) -> None:
        if self._is_busy:
            waited_s = time.monotonic() - self._asked_at_s
            if waited_s > PATIENCE_S and not self._connection.poll():
                self._stop()  # the child hangs; once it has ended, `decide` starts another
            # Discard the reply to the previous message.
            self._receive(max(0.0, self._budget_s - waited_s))
        self._connection.send((self.outcomes, observation, speeds))
        self.outcomes.clear()
        self._asked_at_s = time.monotonic()
        self._is_busy = True

    def _start(self) -> None:
        self._connection, theirs = Pipe()
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(theirs.fileno())],
                stdin=subprocess.PIPE,
                stdout=2,
                pass_fds=[theirs.fileno()],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1"},
                start_new_session=True,  # after Ctrl-C, the node still finishes its requests
            )

        self._stop = weakref.finalize(self, _kill, process)
        self._asked_at_s = time.monotonic()
        self._is_busy = True

        # It blocks until the child reads.
        threading.Thread(target=self._connection.send, args=[self._arguments], daemon=True).start()

    def _receive(self, limit_s: float) -> object:
        self._is_busy = not self._connection.poll(limit_s)
        if self._is_busy:
            raise TimeoutError(
                f"it takes longer than topology.decision_budget_s, {self._budget_s:g} s"
            )
        reply = self._connection.recv()
        if isinstance(reply, Exception):
            raise reply
        return reply


def _kill(process: subprocess.Popen[bytes]) -> None:
    with process:
        process.kill()


def _serve(connection: Connection) -> None:
    """The child's loop.

    It answers with plain data or with one of two errors, so that the node imports nothing of the
    named policy.
    """
    policy = None
    while True:
        message = connection.recv()
        reply: object = None
        try:
            if policy is None:
                policy = NamedPolicy(*message)  # the first message has the arguments
            else:
                outcomes, observation, speeds = message
                policy.outcomes += outcomes
                policy.follow(speeds)
                if observation is not None:
                    decision = policy.decide(observation, speeds)
                    reply = msgspec.to_builtins(decision, enc_hook=lambda number: number.item())
        except InvalidDecision as exc:
            reply = InvalidDecision(str(exc))
        except Exception as exc:  # noqa: BLE001  # the node reports it
            reply = NoDecision(f"{type(exc).__name__}: {exc}")

        connection.send(reply)
        if policy is None:  # it could not be made
            return


def _exit_with_parent() -> None:
    os.read(0, 1)  # the node never writes to this pipe, so the read returns when the node has ended
    os._exit(0)


if __name__ == "__main__":
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    with suppress(EOFError, ConnectionError):  # the node has ended
        _serve(Connection(int(sys.argv[1])))
