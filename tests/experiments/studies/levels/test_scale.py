"""Tests of the levels of edge intelligence: jobs, cuts and placements."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.experiments.studies.levels.scale import (
    LEVELS,
    choose_placement,
    fix_slowdowns,
    list_allowed_cuts,
    make_training_jobs,
    predict_latency_s,
)
from drlctl.runtime.artifacts.manifest import Manifest, VariantInfo
from drlctl.runtime.core.topology import LinkConfig, TierConfig, Topology
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import (
    AirSpec,
    DataSpec,
    Decision,
    FitJob,
    PrivacyConfig,
    StragglerSpec,
    TauSpec,
    TensorSpec,
)
from drlctl.runtime.transport.link_rates import ConstantRate

TOPOLOGY = Topology(
    device=TierConfig(slowdown=10.0),
    edge=TierConfig(slowdown=2.0),
    uplink=LinkConfig(rate=ConstantRate(bytes_per_s=1000.0), delay_s=0.5),
    wan=LinkConfig(rate=ConstantRate(bytes_per_s=2000.0), delay_s=2.0),
)


def make_manifest(num_stages: int = 3) -> Manifest:
    """A model with stages of 1 s, a head of 0.5 s, and cuts of 400, 4000, 2000 and 100 bytes."""
    sizes = (400, 4000, 2000, 100)[: num_stages + 1]
    info = VariantInfo(
        cuts=tuple((TensorSpec(shape=(1, size), dtype="uint8"),) for size in sizes),
        segments={},
        stage_reference_s=(1.0,) * num_stages,
        head_reference_s=(0.5,),
        accuracy={},
        size_bytes=0,
    )
    return Manifest(
        model="m",
        classes=("a", "b"),
        num_stages=num_stages,
        exit_ends=(num_stages,),
        variants={"fp32": info},
        dataset="",
        built_on="",
    )


def test_levels_move_inference_first_and_training_after() -> None:
    """Up to level 3, training is in the cloud; from level 4 on, it is where inference is."""
    assert [level.key for level in LEVELS] == ["cloud", "1", "2", "3", "4", "5", "6"]
    assert {level.training for level in LEVELS[:4]} == {"cloud"}
    assert all(level.training == level.inference for level in LEVELS[4:])


def test_jobs_differ_by_their_place_alone() -> None:
    """The jobs of all levels have the same network, data and number of local steps."""
    base = FitJob(
        rounds=8,
        tau=TauSpec(rule="decided", tau=4),
        compressor="qsgd8",
        target_accuracy=0.9,
        privacy=PrivacyConfig(max_norm=1.0, noise_multiplier=0.0, sampling_fraction=1.0),
    )
    jobs = make_training_jobs(base)
    assert {place: (job.architecture, job.root) for place, job in jobs.items()} == {
        "cloud": ("centralised", "cloud"),
        "cloud-edge": ("hierarchical", "cloud"),
        "in-edge": ("federated", "edge"),
        "device": ("local", "cloud"),
    }
    for job in jobs.values():
        assert job.rounds * job.edge_rounds * job.tau.tau == 32
        assert (job.network, job.data, job.local) == (base.network, DataSpec(), base.local)
        assert (job.target_accuracy, job.tau.rule) == (None, "fixed")

    odd = make_training_jobs(FitJob(rounds=3))
    assert (odd["cloud-edge"].rounds, odd["cloud-edge"].edge_rounds) == (3, 1)
    assert len({job.name for job in odd.values()}) == 4


@pytest.mark.parametrize(
    "base", [FitJob(stragglers=StragglerSpec(rule="leave_out")), FitJob(air=AirSpec())]
)
def test_techniques_of_federated_rounds_are_off(base: FitJob) -> None:
    """The other architectures would refuse them."""
    assert make_training_jobs(base) == make_training_jobs(FitJob())


def test_each_place_has_its_cuts() -> None:
    """Each placement allows exactly the cuts that use its tiers."""
    assert list_allowed_cuts("cloud", 3) == [(0, 0)]
    assert list_allowed_cuts("cloud-edge", 3) == [(0, 1), (1, 1), (0, 2), (1, 2), (2, 2)]
    assert list_allowed_cuts("in-edge", 3) == [(0, 3), (1, 3), (2, 3)]
    assert list_allowed_cuts("device", 3) == [(3, 3)]


def test_predicted_latency_is_the_sum_of_its_parts() -> None:
    """The predicted latency is the sum of compute times, transfers and delays."""

    def seconds(*cuts: int) -> float:
        return predict_latency_s(
            make_manifest(), Decision(model="m", variant="fp32", cuts=cuts, exit=0), TOPOLOGY
        )

    assert seconds(3, 3) == pytest.approx(10 * 3.5)
    assert seconds(0, 3) == pytest.approx(2 * 3.5 + 0.4 + 1.0)
    assert seconds(0, 0) == pytest.approx(3.5 + 0.4 + 1.0 + 0.2 + 4.0)
    assert seconds(1, 2) == pytest.approx(10 + 2 + 1.5 + 4.0 + 1.0 + 1.0 + 4.0)


def test_the_fastest_cut_is_taken() -> None:
    """A placement takes its cut with the least predicted latency."""
    manifest = make_manifest()
    cheaper = msgspec.structs.replace(
        TOPOLOGY, wan=LinkConfig(rate=ConstantRate(bytes_per_s=1000.0), delay_s=2.0)
    )
    assert choose_placement("cloud-edge", manifest, "fp32", cheaper).cuts == (0, 2)
    assert choose_placement("in-edge", manifest, "fp32", TOPOLOGY).cuts == (0, 3)
    assert choose_placement("device", manifest, "fp32", TOPOLOGY).cuts == (3, 3)
    assert choose_placement("cloud", manifest, "fp32", TOPOLOGY).cuts == (0, 0)
    with pytest.raises(InvalidModel, match="one stage"):
        choose_placement("cloud-edge", make_manifest(1), "fp32", TOPOLOGY)


def test_slowdowns_apply_to_all_models() -> None:
    """`fix_slowdowns` converts a target time for one model into a slowdown for all models."""
    configured = Topology(
        device=TierConfig(full_model_s=0.06),
        edge=TierConfig(full_model_s=0.01),
        cloud=TierConfig(slowdown=1.5),
        uplink=TOPOLOGY.uplink,
    )
    topology = fix_slowdowns(configured, 0.002)
    assert (
        topology.device.slowdown,
        topology.edge.slowdown,
        topology.cloud.slowdown,
    ) == pytest.approx((30.0, 5.0, 1.5))
    assert topology.device.full_model_s is None
    assert topology.uplink == configured.uplink
    assert fix_slowdowns(Topology(num_edges=3), 0.002) == Topology()
