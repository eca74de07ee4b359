"""The levels of edge intelligence, and their training jobs and placements on a topology.

            cloud   1            2           3           4            5           6
training    cloud   cloud        cloud       cloud       cloud-edge   in-edge     device
inference   cloud   cloud-edge   in-edge     device      cloud-edge   in-edge     device

A level says where a network is trained and where it answers requests. A placement is the decision
that all its requests get. With the cuts (p, q), the device runs the stages before p, the edge those
from p up to q, and the cloud the rest.

Source: Zhou, Chen, Li, Zeng, Luo, Zhang, "Edge Intelligence: Paving the Last Mile of Artificial
Intelligence With Edge Computing", Proceedings of the IEEE 107(8), 2019, the six-level rating; cloud
intelligence is the level before the first.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec.structs import replace

from drlctl.experiments.studies.fit.variants import WITHOUT_UPDATES
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.topology import LinkConfig, Topology
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import TIERS, Architecture, Decision, FitJob, Tier
from drlctl.runtime.transport.link_rates import draw_trace

Place = Literal["cloud", "cloud-edge", "in-edge", "device"]
"""The tiers that work: the cloud, all tiers, device and edge, or the device."""

ARCHITECTURES: dict[Place, Architecture] = {
    "cloud": "centralised",
    "cloud-edge": "hierarchical",
    "in-edge": "federated",
    "device": "local",
}
"""The architecture of training in each place; in-edge with the edge as server."""
VARIANT = "fp32"
"""The variant that every level serves."""
EDGE_ROUNDS = 2
"""Edge aggregations per cloud aggregation in a hierarchical job with an even number of rounds."""
NUM_EVALUATIONS = 5
"""Evaluations during a training job."""


class Level(msgspec.Struct, frozen=True, kw_only=True):
    """A level of the scale."""

    key: str
    name: str
    training: Place
    inference: Place


LEVELS = (
    Level(key="cloud", name="cloud intelligence", training="cloud", inference="cloud"),
    Level(
        key="1",
        name="cloud-edge co-inference, cloud training",
        training="cloud",
        inference="cloud-edge",
    ),
    Level(
        key="2", name="in-edge co-inference, cloud training", training="cloud", inference="in-edge"
    ),
    Level(
        key="3", name="on-device inference, cloud training", training="cloud", inference="device"
    ),
    Level(
        key="4",
        name="cloud-edge co-training and inference",
        training="cloud-edge",
        inference="cloud-edge",
    ),
    Level(key="5", name="all in-edge", training="in-edge", inference="in-edge"),
    Level(key="6", name="all on-device", training="device", inference="device"),
)


def make_training_jobs(base: FitJob) -> dict[Place, FitJob]:
    """A training job for each place, with the same network, data and number of local steps.

    The techniques of federated rounds, such as compression and adaptive tau, are off, because not
    every place has updates. No job stops at a target accuracy.
    """
    tau = replace(base.tau, rule="fixed")
    plain = replace(
        base,
        **WITHOUT_UPDATES,
        tau=tau,
        stragglers=None,
        air=None,
        cut=0,
        edge_rounds=1,
        target_accuracy=None,
        evaluate_every=max(1, base.rounds // NUM_EVALUATIONS),
        root="cloud",
        architecture="federated",
    )

    # A round of the cloud holds `EDGE_ROUNDS` rounds of the edges. So fewer rounds give the same
    # number of local steps.
    paired: dict[str, object] = {
        "rounds": base.rounds // EDGE_ROUNDS,
        "edge_rounds": EDGE_ROUNDS,
        "evaluate_every": 1,
    }
    changes: dict[Place, dict[str, object]] = {
        "cloud-edge": paired if base.rounds % EDGE_ROUNDS == 0 else {},
        "in-edge": {"root": "edge"},
    }
    return {
        place: replace(
            plain, name=f"training-{place}", architecture=architecture, **changes.get(place, {})
        )
        for place, architecture in ARCHITECTURES.items()
    }


def fix_slowdowns(topology: Topology, full_model_s: float) -> Topology:
    """The topology with one edge and a fixed slowdown per tier.

    It has no caches, filters, batching or tenants.

    `full_model_s`: reference time of the full model, seconds. A tier whose speed is given for that
    model gets the same slowdown for training and for every other model.
    """
    bare = topology.strip_reuse().strip_sharing()

    def fix_slowdown(tier: Tier) -> object:
        config = bare.tier(tier)
        return replace(config, slowdown=config.compute_slowdown(full_model_s), full_model_s=None)

    return replace(bare, **{tier: fix_slowdown(tier) for tier in TIERS})


def list_allowed_cuts(place: Place, num_stages: int) -> list[tuple[int, int]]:
    """The cuts (p, q) of a place.

    With cloud-edge inference, device or edge runs the first stages, and the cloud the others.
    """
    match place:
        case "cloud":
            return [(0, 0)]
        case "cloud-edge":
            return [(p, q) for q in range(1, num_stages) for p in range(q + 1)]
        case "in-edge":
            return [(p, num_stages) for p in range(num_stages)]
        case "device":
            return [(num_stages, num_stages)]


def choose_placement(
    place: Place, manifest: Manifest, variant: str, topology: Topology
) -> Decision:
    """The decision of a place with the lowest predicted latency on idle links.

    It uses the full model, and no codec.

    Raises InvalidModel for a model of one stage, which cannot be cut between edge and cloud.
    """
    decisions = [
        Decision(model=manifest.model, variant=variant, cuts=cuts, exit=len(manifest.exit_ends) - 1)
        for cuts in list_allowed_cuts(place, manifest.num_stages)
    ]
    if not decisions:
        raise InvalidModel(
            f"{manifest.model!r} has one stage and cannot be cut between edge and cloud; choose a"
            " deeper network"
        )
    return min(decisions, key=lambda decision: predict_latency_s(manifest, decision, topology))


def predict_latency_s(manifest: Manifest, decision: Decision, topology: Topology) -> float:
    """The latency without queues, in seconds.

    It consists of computing at each tier's slowdown, sending the tensors, and the links' delays
    both ways.
    """
    info = manifest.variants[decision.variant]
    end = manifest.end(decision)
    seconds = sum(
        topology.tier(tier).slowdown * manifest.expected_s(decision, tier) for tier in TIERS
    )
    for name, link, cut in zip(
        ("uplink", "wan"), (topology.uplink, topology.wan), decision.cuts, strict=True
    ):
        if cut < end and link.emulated:
            seconds += (
                info.count_cut_bytes(cut) / _estimate_mean_rate(link, name) + 2 * link.delay_s
            )
    return seconds


def _estimate_mean_rate(link: LinkConfig, name: str) -> float:
    return float(draw_trace(link.rate, 0, name, "up").mean())
