"""Tests of the jobs that `drlctl fit` compares, and of their summaries."""

from __future__ import annotations

import pytest

from drlctl.experiments.studies.fit.report import COLUMNS, LEGEND, make_fit_grid
from drlctl.experiments.studies.fit.summary import summarise_fit
from drlctl.experiments.studies.fit.variants import make_all_variants
from drlctl.runtime.messages import (
    AirSpec,
    DataSpec,
    FitJob,
    LocalSpec,
    MaskingCost,
    PrivacyConfig,
    RoundRecord,
    StragglerSpec,
    TauSpec,
)

BASE_JOBS = [
    FitJob(),
    FitJob(model="mine", frozen_layers=1),
    FitJob(secure_aggregation=True),
    FitJob(root="edge"),
    FitJob(local=LocalSpec(proximal=0.1, max_gradient_norm=1.0)),
    FitJob(architecture="hierarchical", edge_rounds=2),
    FitJob(architecture="split", cut=2, labels_stay=True),
    FitJob(privacy=PrivacyConfig(max_norm=1.0, noise_multiplier=1.0, sampling_fraction=1.0)),
    FitJob(compressor="dgc+qsgd8"),
    FitJob(stragglers=StragglerSpec()),
    FitJob(air=AirSpec()),
    FitJob(aggregator="krum", tau=TauSpec(rule="adaptive")),
]


@pytest.mark.parametrize("base", BASE_JOBS)
def test_every_variant_is_a_job_of_its_own(base: FitJob) -> None:
    """All variants are valid jobs with different names and the same data."""
    jobs = make_all_variants(base)
    assert len({job.name for job in jobs}) == len(jobs)
    assert {job.data.num_clients for job in jobs} == {base.data.num_clients}
    found = {job.name: job.architecture for job in jobs}
    assert found["federated"] == found["FedProx"] == "federated"
    assert all(
        found.get(name, name) == name
        for name in ("hierarchical", "centralised", "split", "local", "gossip")
    )
    assert {"hierarchical", "split"}.issubset(found) == (base.root == "cloud")
    moved = [job for job in jobs if job.name.startswith("transfer-")]
    assert [(job.model, job.freezes_layers) for job in moved] == 2 * [
        (base.model or "digits-pretrained", True)
    ]


def test_private_data_are_compared_without_copies() -> None:
    """No variant hands examples to other clients."""
    jobs = make_all_variants(FitJob(data=DataSpec(private=True)))
    assert {job.stragglers.rule for job in jobs if job.stragglers is not None} == {"leave_out"}
    assert all(job.architecture != "centralised" for job in jobs)


def test_rounds_are_counted_where_not_each_has_a_record() -> None:
    """Rounds until the target are counted correctly if only some rounds have a record."""
    records = [
        RoundRecord(
            round=2 * number,
            tau=1,
            at_s=1.0,
            clients=(),
            loss=1.0,
            accuracy=number / 4,
            compute_s=1.0,
            transfer_s=0.0,
            waiting_s=0.0,
        )
        for number in (1, 2, 3, 4)
    ]
    summary = summarise_fit(
        FitJob(architecture="local", rounds=8, evaluate_every=2, target_accuracy=0.7), records
    )
    assert summary.rounds == 8
    assert summary.reached is not None
    assert summary.reached.rounds == 6


def test_a_summary_says_that_secure_aggregation_was_on_and_what_it_cost() -> None:
    """The summary has the bytes and time of secure aggregation."""
    cost = MaskingCost(up_bytes=10, down_bytes=20, exchange_s=0.5, reveal_s=0.25)
    record = RoundRecord(
        round=1,
        tau=1,
        at_s=1.0,
        clients=(),
        loss=1.0,
        compute_s=1.0,
        transfer_s=0.0,
        waiting_s=0.0,
        masking=cost,
    )
    summary = summarise_fit(FitJob(secure_aggregation=True), [record, record])
    assert (summary.secure_aggregation, summary.masking_bytes, summary.masking_s) == (True, 60, 1.5)
    assert make_fit_grid([summary]).rows[0][0] == "fit (secure)"


def test_the_legend_explains_all_columns() -> None:
    """The legend explains all columns, and `to target` for jobs without a target."""
    legend = " ".join(map(" ".join, LEGEND))
    assert all(
        word in legend
        for word in (
            "seconds",
            "compute",
            "transfer",
            "waiting",
            "raw",
            "MODELLED",
            "missing",
            "99%",
        )
    )
    assert {"s to target", "kB to target"} <= set(COLUMNS)
