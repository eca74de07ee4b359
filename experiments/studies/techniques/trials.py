"""The experiments of `drlctl study techniques`: each technique off and on, on the same requests.

Compression and early exits run on the device alone, partition and codecs on a split between device
and edge. The split is the one with the lowest predicted latency on idle links. Techniques of a node
(caches, filters, batches, tenants, routes) get inputs or loads on which they have an effect; off
and on get the same ones.

In the code, `home` is the decision to compute on the device alone, and `away` the decision to
compute on the edge alone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec
from msgspec.structs import replace

from drlctl.envs.cost.model import CostModel
from drlctl.envs.inputs import InputsConfig
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig
from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.inference.tenancy import DEFAULT_TENANT, TenancyConfig, TenantConfig
from drlctl.runtime.messages import Decision, Tier

REFERENCE_VARIANT = "fp32"
POPULARITY = 0.83
"""Zipf exponent of repeated images.

Source: Breslau et al., INFOCOM 1999: 0.64 to 0.83 at web proxies.
"""
SIMILAR_BITS = 24
"""Largest distance, in bits out of 256, at which the cache treats images as similar.

Calibrated on digits for 5 % wrong predictions.
"""
FRAMES_PER_IMAGE = 3.0
"""Consecutive requests for a popular image, so that short episodes have repetitions too."""
FRAMES_PER_SCENE = 6.0
FILTER_LEVELS = 12.0
FILTER_AGE_S = 2.0
"""The filter skips frames that differ by less than FILTER_LEVELS grey levels, up to this age."""
NEIGHBOUR = "neighbour"
FLOOD_LOAD = 1.5
"""Load of the edge by another tenant, seconds of work per second; above 1 is overload."""
BATCHING_LOAD = 1.05
"""Load of the edge by all requests, for batching: slightly more than it can process one by one."""
HOME_EDGE_LOAD = 1.3
"""Load of the device's home edge, beside a route to an idle edge."""
MAX_BATCH = 8
MAX_NEIGHBOUR_PER_S = 300.0
"""The highest rate that this process sends without disturbing the nodes on a small host."""


class TechniqueTrial(msgspec.Struct, frozen=True, kw_only=True):
    """One setting of a technique, with the same decision for every request."""

    scenario: Scenario
    decision: Decision


class Technique(msgspec.Struct, frozen=True, kw_only=True):
    """A technique, and two trials that differ in it alone."""

    name: str
    what: str
    """The effect of "on", as text."""
    off: TechniqueTrial
    on: TechniqueTrial

    @property
    def policy_names(self) -> tuple[str, str]:
        """The names of the two trials in the records."""
        return f"{self.name}: off", f"{self.name}: on"


def list_technique_names(variants: Iterable[str], codecs: Iterable[str]) -> tuple[str, ...]:
    """The names of all techniques for a model with these variants, and for these codecs.

    They are known before anything is measured.
    """
    return (
        *("partition", "early exit", "confidence exits", "cascade"),
        *(f"variant {name}" for name in variants if name != REFERENCE_VARIANT),
        *(f"codec {name}" for name in codecs if name != "identity"),
        *(
            "edge cache",
            "device cache",
            "similar cache",
            "input filter",
            "dynamic batching",
            "multi-tenancy",
            "routes",
        ),
    )


def make_all_techniques(
    scenario: Scenario, cost_model: CostModel, cascades: Collection[Decision]
) -> tuple[Technique, ...]:
    """All techniques for this model and its nodes.

    Raises InvalidInput for a model without the reference variant.
    """
    return (
        *make_decision_techniques(scenario, cost_model),
        *_make_cascade(scenario, cost_model, cascades),
        *make_node_techniques(scenario, cost_model),
        *make_sharing_techniques(scenario, cost_model),
    )


def make_decision_techniques(scenario: Scenario, cost_model: CostModel) -> tuple[Technique, ...]:
    """Techniques that are part of a decision."""
    decisions = cost_model.decisions
    home = _find_on_device(cost_model)
    away = _find_full_model(cost_model, 0)

    def make_technique(name: str, what: str, off: Decision, on: Decision) -> Technique:
        return Technique(
            name=name,
            what=what,
            off=TechniqueTrial(scenario=scenario, decision=off),
            on=TechniqueTrial(scenario=scenario, decision=on),
        )

    names = dict.fromkeys(
        decision.variant for decision in decisions if decision.variant != REFERENCE_VARIANT
    )
    variants = [
        make_technique(
            f"variant {name}",
            f"variant {name} of the model on the device",
            home,
            replace(home, variant=name),
        )
        for name in names
    ]
    if cost_model.exit_ends[-1] == 1:  # one stage has neither a cut nor an early exit
        return tuple(variants)
    split = _find_best_split(cost_model)
    shown = [
        make_technique(
            "partition",
            f"device runs [0,{split.cuts[0]}), edge the rest, against edge only",
            away,
            split,
        )
    ]
    if home.exit:  # the last exit is not the only one
        first = _find(cost_model, (cost_model.exit_ends[0],) * 2, 0)
        shown.append(
            make_technique("early exit", "all requests leave at the first exit", home, first)
        )
    if any(decision.early_exit for decision in decisions):
        shown.append(
            make_technique(
                "confidence exits",
                "a request leaves at the first confident exit",
                home,
                replace(home, early_exit=True),
            )
        )
    codecs = dict.fromkeys(decision.codec for decision in decisions if decision.codec != "identity")
    return (
        *shown,
        *variants,
        *(
            make_technique(
                f"codec {name}", f"tensors are sent as {name}", split, replace(split, codec=name)
            )
            for name in codecs
        ),
    )


def _make_cascade(
    scenario: Scenario, cost_model: CostModel, cascades: Collection[Decision]
) -> tuple[Technique, ...]:
    """The fastest lossy variant on the device, alone and as the first step of a cascade.

    The result is empty for a model without such a variant.
    """
    home = _find_on_device(cost_model)
    lossy = [
        each
        for each in cost_model.decisions
        if each != home and replace(each, variant=home.variant) == home
    ]
    lossy = [each for each in lossy if replace(home, first=(each.variant, each.exit)) in cascades]
    if not lossy:
        return ()

    cheap = min(lossy, key=lambda each: cost_model.mean("device_s")[cost_model.find(each)])
    with_target = replace(scenario, lossy=replace(scenario.lossy, agreement=DEFAULT_AGREEMENT))
    off = TechniqueTrial(scenario=scenario, decision=cheap)
    on = TechniqueTrial(
        scenario=with_target, decision=replace(home, first=(cheap.variant, cheap.exit))
    )
    what = (
        f"the full model follows {cheap.variant} on the device where {DEFAULT_AGREEMENT:.0%}"
        " agreement needs it"
    )
    return (Technique(name="cascade", what=what, off=off, on=on),)


def make_node_techniques(scenario: Scenario, cost_model: CostModel) -> tuple[Technique, ...]:
    """Techniques of a tier's configuration; off and on have the same decision."""
    home = _find_on_device(cost_model)
    away = _find_full_model(cost_model, 0)
    bare = replace(scenario, topology=scenario.topology.strip_reuse())

    def make_technique(
        name: str, what: str, decision: Decision, inputs: InputsConfig, tier: Tier, **on: object
    ) -> Technique:
        off = replace(bare, workload=replace(bare.workload, inputs=inputs))
        switched = replace(
            off, topology=replace(off.topology, **{tier: replace(off.topology.tier(tier), **on)})
        )
        return Technique(
            name=name,
            what=what,
            off=TechniqueTrial(scenario=off, decision=decision),
            on=TechniqueTrial(scenario=switched, decision=decision),
        )

    popular = InputsConfig(zipf_exponent=POPULARITY, frames_per_image=FRAMES_PER_IMAGE)
    noisy = replace(popular, perturbation="noise")
    scenes = InputsConfig(frames_per_image=FRAMES_PER_SCENE, perturbation="noise", stream="camera")
    similar = CacheConfig(max_distance=SIMILAR_BITS)
    watching = FilterConfig(threshold=FILTER_LEVELS, max_age_s=FILTER_AGE_S)
    return (
        make_technique(
            "edge cache",
            "the edge's cache serves equal images",
            away,
            popular,
            "edge",
            cache=CacheConfig(),
        ),
        make_technique(
            "device cache",
            "the device's cache serves equal images",
            home,
            popular,
            "device",
            cache=CacheConfig(),
        ),
        make_technique(
            "similar cache",
            "the edge's cache serves similar images; SYNTHETIC noise",
            away,
            noisy,
            "edge",
            cache=similar,
        ),
        make_technique(
            "input filter",
            "the device skips frames of a still scene; SYNTHETIC noise",
            home,
            scenes,
            "device",
            filter=watching,
        ),
    )


def make_sharing_techniques(scenario: Scenario, cost_model: CostModel) -> tuple[Technique, ...]:
    """Techniques of an edge that also serves another tenant; all requests run on the edge."""
    away = _find_full_model(cost_model, 0)
    job_s = float(cost_model.mean("edge_s")[cost_model.find(away)])

    def make_technique(
        name: str, what: str, per_s: float, off: Topology, on: Topology
    ) -> Technique:
        rate_per_s = min(max(per_s, 1.0), MAX_NEIGHBOUR_PER_S)
        busy = replace(
            scenario,
            background=BackgroundConfig(
                rate_per_s=rate_per_s, burst_rate_per_s=rate_per_s, tenant=NEIGHBOUR
            ),
        )
        return Technique(
            name=name,
            what=(
                f"{what}; another tenant sends {rate_per_s:.0f} requests/s"
                f" ({rate_per_s * job_s:.0%} of the edge)"
            ),
            off=TechniqueTrial(scenario=replace(busy, topology=off), decision=away),
            on=TechniqueTrial(scenario=replace(busy, topology=on), decision=away),
        )

    plain = scenario.topology.strip_reuse().strip_sharing()
    two_edges = replace(plain, num_edges=2)
    own_per_s = scenario.workload.rate_per_s
    tenants = TenancyConfig(
        tenants=(TenantConfig(name=DEFAULT_TENANT), TenantConfig(name=NEIGHBOUR))
    )
    return (
        make_technique(
            "dynamic batching",
            f"the edge runs up to {MAX_BATCH} equal requests as a"
            f" batch{', MODELLED' if scenario.topology.edge.emulated else ''}",
            BATCHING_LOAD / job_s - own_per_s,
            off=plain,
            on=replace(
                plain, edge=replace(plain.edge, batching=BatchingConfig(max_batch=MAX_BATCH))
            ),
        ),
        make_technique(
            "multi-tenancy",
            "the edge has fair queueing for two tenants in place of one queue",
            FLOOD_LOAD / job_s,
            off=plain,
            on=replace(plain, edge=replace(plain.edge, tenancy=tenants)),
        ),
        make_technique(
            "routes",
            "the device chooses between its busy edge and an idle one",
            HOME_EDGE_LOAD / job_s - own_per_s,
            off=replace(two_edges, routing="home"),
            on=replace(two_edges, routing="price"),
        ),
    )


def _find_on_device(cost_model: CostModel) -> Decision:
    """The device runs the full model."""
    return _find_full_model(cost_model, cost_model.exit_ends[-1])


def _find_full_model(cost_model: CostModel, cut: int) -> Decision:
    """The device runs the stages before `cut`, and the edge the others."""
    return _find(cost_model, (cut, cost_model.exit_ends[-1]), len(cost_model.exit_ends) - 1)


def _find(cost_model: CostModel, cuts: tuple[int, int], exit: int) -> Decision:
    wanted = Decision(model=cost_model.model, variant=REFERENCE_VARIANT, cuts=cuts, exit=exit)
    if wanted not in cost_model.decisions:
        raise InvalidInput(
            f"techniques are compared with the decision {wanted.label()}, which"
            f" {cost_model.model!r} does not have"
        )
    return wanted


def _find_best_split(cost_model: CostModel) -> Decision:
    """The device-edge split with the lowest latency on idle nodes and the profiled uplink."""

    def estimate_latency_s(decision: Decision) -> float:
        # The cost model has a row for each exit at which a decision may end. These decisions have
        # only one.
        exit_path = cost_model.exit_path_decision.index(cost_model.find(decision))
        sending_s = cost_model.uplink_bytes[exit_path] / cost_model.uplink.rate_bytes_per_s
        return cost_model.device_s[exit_path] + sending_s + cost_model.edge_s[exit_path]

    return min(
        (_find_full_model(cost_model, cut) for cut in range(1, cost_model.exit_ends[-1])),
        key=estimate_latency_s,
    )
