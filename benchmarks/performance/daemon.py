"""Time that a device needs for one decision, for each kind of policy that a controller can give it.

Every round measures all of them, so that a busy host hits them alike. The bundle has random
weights. The class is examples/own_heuristic.py, once in this process, and once in a process of its
own, as a device runs it. benchmarks/operations/many_devices.py measures the controller itself.
"""

from __future__ import annotations

from importlib import resources
from pathlib import Path

import numpy as np
import psutil

from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.named_policies import NamedPolicy, NamedPolicyProcess
from drlctl.agents.learned.bundle import Bundle, BundleManifest, Provenance
from drlctl.agents.learned.network import NetworkShape
from drlctl.envs.cost.action_set import build_action_set, hash_decisions
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, STATE_FIELDS, list_feature_names
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.messages import LinkView, NodeView, Observation
from drlctl.runtime.profiling.profile import load_profile

ROUNDS, REPEATS = 20, 200
HIDDEN_SIZE = 48
OWN_CLASS = f"{Path(__file__).parents[2]}/examples/own_heuristic.py:Frugal"


def random_bundle() -> Bundle:
    """A bundle for the shipped profile with random weights."""
    scenario = load_scenario("congested")
    with resources.as_file(resources.files("drlctl.envs") / "profiles" / "digits-cnn.json") as path:
        every = build_cost_model(load_profile(path), scenario)
    cost_model: CostModel = build_action_set(every, samples=2000)
    shape = NetworkShape(
        state_size=len(STATE_FIELDS), candidate_size=len(CANDIDATE_FIELDS), hidden_size=HIDDEN_SIZE
    )
    rng = np.random.default_rng(0)
    arrays = {
        name: np.asarray(0.1 * rng.standard_normal(size), np.float32)
        for name, size in shape.list_tensor_shapes().items()
    }

    features = list_feature_names(cost_model)
    manifest = BundleManifest(
        algorithm="ppo",
        network=shape,
        feature_schema=features.schema,
        action_set_digest=hash_decisions(cost_model.decisions),
        cost_model=cost_model,
        weights_sha256="",
        provenance=Provenance(
            scenario="congested",
            seed=0,
            timesteps=0,
            profile_digest="",
            created_at="",
            features=features,
        ),
    )
    return Bundle(manifest=manifest, arrays=arrays)


def busy_observation() -> Observation:
    """An observation with work in all queues."""
    node = NodeView(backlog_s=0.02, num_waiting=2, num_own=1, age_s=0.03)
    link = LinkView(rate_bytes_per_s=4e5, delay_s=0.01, outstanding_bytes=2e4, age_s=0.2)
    return Observation(
        request_id=1 << 33,
        model="digits-cnn",
        at_s=1.5,
        deadline_s=0.3,
        num_in_flight=3,
        arrival_rate_per_s=30.0,
        nodes=(node, node, node),
        links=(link, link),
    )


def main() -> None:
    policy = ModelPolicy(random_bundle())
    action_set = policy.cost_model
    named_policies = {
        "bundle": None,
        "named rule (queue-price)": NamedPolicy("queue-price", action_set, action_set),
        "class, in this process": NamedPolicy(OWN_CLASS, action_set, action_set),
        "class, in its own process": NamedPolicyProcess(
            OWN_CLASS, action_set, action_set, budget_s=10.0
        ),
    }
    running = {
        name: RunningPolicy(policy, named_policy=named_policy)
        for name, named_policy in named_policies.items()
    }
    rounds: dict[str, list[list[float]]] = {name: [] for name in running}
    observation = busy_observation()
    for _ in range(ROUNDS):
        for name, each in running.items():
            responses = [each.decide(observation) for _ in range(REPEATS)]
            assert all(response.reason == "policy" for response in responses), each.failure
            rounds[name].append([response.took_s for response in responses])

    print(f"One decision among {action_set.num_decisions} candidates")
    for name, times_s in rounds.items():
        show(name, times_s)

    child = max(psutil.Process().children(), key=psutil.Process.create_time)
    print(f"resident memory of the class's process: {child.memory_info().rss / 1e6:.0f} MB")


def show(name: str, rounds: list[list[float]]) -> None:
    times = np.concatenate(rounds) * 1e6
    print(
        f"{name:<30} p50 {np.quantile(times, 0.5):7.0f} us   p99 {np.quantile(times, 0.99):7.0f}"
        f" us   least {times.min():7.0f} us",
        flush=True,
    )


if __name__ == "__main__":
    main()
