"""Heuristic policies.

They are baselines for learned ones, and the queue price replaces a learned policy that cannot
decide.

To add one, write a module like `greedy.py` and enter its class in HEURISTICS.
"""

from __future__ import annotations

from collections.abc import Callable

from drlctl.agents.heuristics.bandits import LinUCB, MuLinUCB
from drlctl.agents.heuristics.bandwidth_threshold import BandwidthThreshold
from drlctl.agents.heuristics.dads import Dads
from drlctl.agents.heuristics.edgent import Edgent, EdgentExtended
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.neurosurgeon import Neurosurgeon, NeurosurgeonExtended
from drlctl.agents.heuristics.one_tier import make_one_tier
from drlctl.agents.heuristics.overflow import OffloadUnlessFull
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.random_choice import RandomChoice
from drlctl.agents.heuristics.receding_horizon import RecedingHorizon
from drlctl.agents.heuristics.selection import Server
from drlctl.agents.policy import Policy
from drlctl.envs.cost.model import CostModel, remove_tuning

HeuristicFactory = Callable[[CostModel, CostModel], Policy]
"""Makes a policy from two cost models: that of all valid decisions, and that of the action set."""

HEURISTICS: dict[str, HeuristicFactory] = {
    "bandwidth-threshold": lambda _, action_set: BandwidthThreshold(action_set),
    "cloud-only": lambda decisions, _: make_one_tier(decisions, "cloud"),
    "dads": lambda decisions, _: Dads(decisions),
    "device-only": lambda decisions, _: make_one_tier(decisions, "device"),
    "edge-only": lambda decisions, _: make_one_tier(decisions, "edge"),
    "edgent": lambda decisions, _: Edgent(decisions),
    "edgent-extended": lambda _, action_set: EdgentExtended(action_set),
    "greedy": lambda _, action_set: Greedy(action_set),
    "linucb": lambda _, action_set: LinUCB(action_set),
    "mu-linucb": lambda decisions, _: MuLinUCB(decisions),
    "neurosurgeon": lambda decisions, _: Neurosurgeon(decisions),
    "neurosurgeon-extended": lambda _, action_set: NeurosurgeonExtended(action_set),
    "offload-unless-full": lambda _, action_set: OffloadUnlessFull(action_set),
    "pretrained": lambda _, action_set: make_pretrained_policy(action_set),
    "queue-price": lambda _, action_set: QueuePrice(remove_tuning(action_set)),
    "random": lambda _, action_set: RandomChoice(action_set),
    "receding-horizon": lambda _, action_set: RecedingHorizon(action_set),
}
"""Name -> factory.

The published methods choose among all partition points, also those outside the action set.
"""

ONE_SERVER: dict[str, Callable[[CostModel, Server], Policy]] = {
    "dads": Dads,
    "edgent": Edgent,
    "mu-linucb": MuLinUCB,
    "neurosurgeon": Neurosurgeon,
}
"""The published methods that know one server.

HEURISTICS gives them the edge, and a comparison gives them their best one.
"""
