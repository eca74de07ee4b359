"""A new version harms nobody silently: real jobs in one process, whose data or weights are broken
on purpose.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.report import make_fit_report
from drlctl.experiments.studies.fit.run import FitRun
from drlctl.experiments.studies.fit.summary import summarise_fit
from drlctl.operate.releasing import release_trained
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.console.terminal import print_report
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.messages import (
    Contribution,
    DataSpec,
    FitJob,
    FitReport,
    LocalSpec,
    Message,
    Outcomes,
    Revealed,
    TauSpec,
    VersionOutcomes,
)
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.training.federated import edge_aggregator
from drlctl.runtime.training.federated.versions import (
    TrainedVersion,
    VersionComparison,
    compare_versions,
)
from drlctl.runtime.training.model import build_model_job, save_result
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD
from drlctl.runtime.transport.frames import seal, unseal
from drlctl.workflows.jobs.beside_requests import VersionReleaser
from drlctl.workflows.jobs.version_judge import VersionJudge
from tests.support.training.cluster import unwrap
from tests.support.training.wires import FEDNOVA, Wires, wires

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("new version")]

OWN = DataSpec(
    source="parts", partition="own", num_clients=3, classes=("good", "crack"), held_back=0.5
)
JOB = FitJob(
    name="j",
    model="inspector",
    data=OWN,
    rounds=2,
    round_deadline_s=1000.0,
    local=LocalSpec(learning_rate=0.5),
    tau=TauSpec(tau=10),
)


def inspector() -> nn.Module:
    """Finds a crack if the first reading is above 0."""
    network = nn.Sequential(nn.Linear(2, 2))
    network.load_state_dict(
        {"0.weight": torch.tensor([[0.0, 0.0], [1.0, 0.0]]), "0.bias": torch.zeros(2)}
    )
    return network


def normalised() -> nn.Module:
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))


@pytest.fixture(scope="module", autouse=True)
def models(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_MODELS", str(tmp_path_factory.mktemp("models")))
        for name in ("inspector", "normalised"):
            options = ModelOptions(
                name=name, shape=(1, 2), variants=("fp32",), settings=Settings(classes=OWN.classes)
            )
            build_own(add_spec(f"{__name__}:{name}", options))
        yield


def write_parts(
    folder: Path, crack_share: float = 0.05, signals: Any = ((0.5, 0),) * 3, scales: Any = (1,) * 3
) -> dict[str, Path]:
    """Device -> its file.

    The mean readings are a device's signal for cracks, and the opposite for good parts.
    """
    rng = np.random.default_rng(0)
    files = {}
    for number, (signal, scale) in enumerate(zip(signals, scales, strict=True)):
        labels = (rng.random(600 - 100 * number) < crack_share).astype(int)
        readings = (rng.normal(size=(len(labels), 2)) + np.outer(2 * labels - 1, signal)) * scale
        files[f"device-{number}"] = folder / f"{number}.npz"
        np.savez(folder / f"{number}.npz", x=readings.astype(np.float32), labels=labels)
    return files


def train(files: dict[str, Path], **changes: Any) -> tuple[FitReport, np.ndarray]:
    job, start = build_model_job(replace(JOB, **changes))
    with wires(job, start=start, own=files) as nodes:
        return nodes.run(), nodes.weights


def judge(report: FitReport) -> VersionComparison:
    assert report.phase == "done", report.message
    return summarise_fit(JOB, report.records).comparison


def show(report: FitReport) -> str:
    print_report(
        make_fit_report(
            FitRun(folder="", emulated=(), jobs=(summarise_fit(JOB, report.records),)), {}
        ),
        text := io.StringIO(),
    )
    return text.getvalue()


def assert_held_back(comparison: VersionComparison, reason: str, site: Path) -> None:
    """The error has the reason, and the command with which the owner insists."""
    version = TrainedVersion(
        model="net", version="b", old_version="a", folder="net-b", comparison=comparison
    )
    with pytest.raises(InvalidRelease, match=f"{reason}.*drlctl release net-b"):
        release_trained(site, version)


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"secure_aggregation": True},
        {"architecture": "hierarchical"},
        {"sample_fraction": 0.3},
        {"target_accuracy": 0.8, "rounds": 9},
    ],
    ids=",".join,
)
def test_a_version_that_loses_a_rare_class_is_held_back(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    report, _ = train(write_parts(tmp_path), **changes)
    comparison = judge(report)
    assert comparison.changes[0].low > 0.1, "the average is much better"
    assert not comparison.unmeasured
    assert_held_back(comparison, "not better.*clearly worse for class crack", tmp_path)
    assert [line.split()[1] for line in show(report).splitlines() if "clearly worse" in line] == [
        "crack"
    ]


def test_a_version_that_harms_one_client_is_held_back(tmp_path: Path) -> None:
    comparison = judge(train(write_parts(tmp_path, 0.5, [(-2, 0), (-2, 0), (1, 0)]))[0])
    assert comparison.changes[0].low > 0.1
    assert_held_back(comparison, "clearly worse for client device-2", tmp_path)


def test_a_version_that_helps_all_is_better(tmp_path: Path) -> None:
    assert judge(train(write_parts(tmp_path, 0.5, [(0.5, 2)] * 3))[0]).is_better


def forge_counts(
    nodes: Wires,
    name: str,
    forge: Callable[[list[Outcomes]], list[Outcomes]],
) -> None:
    """Let a device change the outcomes that it sends in the clear."""

    def tamper(source: str, _: str, frames: list[bytes]) -> list[list[bytes]]:
        message, payload = unseal(frames)
        scores = getattr(unwrap(message), "scores", None)
        if source == name and scores and scores.by_class:
            scores.by_class = forge(scores.by_class)
        return [list(map(bytes, seal(message, payload)))]

    nodes.tamper = tamper


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, "clearly worse for class crack without device-2"),
        ({"architecture": "hierarchical"}, "clearly worse for class crack without device-2"),
        ({"aggregator": identify_code(FEDNOVA)}, "clearly worse for class crack without device-2"),
        ({"secure_aggregation": True}, "secure aggregation hides each client's counts"),
    ],
    ids=["federated", "hierarchical", "strategy", "secure"],
)
def test_a_liar_cannot_hide_a_lost_class(
    tmp_path: Path,
    changes: dict[str, Any],
    reason: str,
) -> None:
    job, start = build_model_job(replace(JOB, **changes))
    with wires(job, start=start, own=write_parts(tmp_path)) as nodes:
        forge_counts(nodes, "device-2", lambda rows: [(0, 2000, 0, 8000)] * len(rows))
        comparison = summarise_fit(job, nodes.run().records).comparison

    assert_held_back(comparison, reason, tmp_path)


@pytest.mark.parametrize("architecture", ["federated", "hierarchical"])
@pytest.mark.parametrize("fault", ["no counts", "only totals", "no reply"])
def test_a_better_version_does_without_a_client_and_names_it(
    tmp_path: Path,
    architecture: str,
    fault: str,
) -> None:
    job, start = build_model_job(replace(JOB, architecture=architecture))
    with wires(job, start=start, own=write_parts(tmp_path, 0.5, [(0.5, 2)] * 3)) as nodes:
        if fault == "no reply":
            nodes.fate = lambda source, _, sent: int(
                source != "device-2" or not is_evaluation(sent)
            )
        else:
            forge_counts(nodes, "device-2", lambda rows: rows[:1] if fault == "only totals" else [])
        comparison = judge(nodes.run())

    assert comparison.is_better
    assert comparison.describe().endswith("not enough evidence for device-2")
    assert nodes.at_s < 60, "in virtual time, each of two evaluations waits for 20 s"


def is_evaluation(message: Message) -> bool:
    return isinstance(message, Contribution) and message.header is None


def test_the_sums_of_an_edge_do_not_suffice(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(edge_aggregator, "pack_counts", lambda _: NO_PAYLOAD)
    report, _ = train(write_parts(tmp_path, 0.5, [(0.5, 1)] * 3), architecture="hierarchical")
    assert_held_back(judge(report), "not shown to be better.*a server has dropped", tmp_path)


def test_a_late_client_and_a_restarted_server_compare_with_the_first_weights(
    tmp_path: Path,
) -> None:
    job, start = build_model_job(replace(JOB, rounds=4, folder=str(tmp_path / "j")))
    files = write_parts(tmp_path)
    away = {"device-2"}
    with wires(job, lambda source, *_: int(source not in away), start, files) as nodes:
        nodes.run(lambda _: nodes.report().round == 2)
        away.clear()
        nodes.restart("cloud")
        report = nodes.run()

    assert [one.old for one in judge(report).changes] == [
        one.old for one in judge(train(files)[0]).changes
    ]
    assert "2 of 4 rounds went without device-2: it has not joined" in show(report)


def test_the_verdict_says_what_it_does_not_know(tmp_path: Path) -> None:
    job = FitJob(data=DataSpec(classes=("good", "crack", "dent")))
    words = compare_versions(
        job, VersionOutcomes([(0, 50, 0, 50), (0, 0, 2, 0), (0, 0, 0, 0)])
    ).describe()
    assert words.endswith(
        "perhaps worse for class crack (0.0% against 100.0%); not enough evidence for class crack,"
        " class dent"
    )
    assert_held_back(
        compare_versions(job, VersionOutcomes([(1, 1, 1, 9)] * 3)), "not better", tmp_path
    )
    assert_held_back(compare_versions(job, None), "cannot be compared", tmp_path)


@pytest.mark.parametrize(
    ("outcomes", "may_be_chance"), [((1, 3, 1, 10), True), ((100, 300, 100, 1000), False)]
)
def test_the_verdict_says_when_a_gain_may_be_chance(
    outcomes: tuple[int, int, int, int], *, may_be_chance: bool
) -> None:
    comparison = compare_versions(
        FitJob(data=DataSpec(classes=("good",))), VersionOutcomes([outcomes])
    )
    assert comparison.is_better
    assert ("may be chance" in comparison.describe()) == may_be_chance


@pytest.mark.parametrize("count", [5, 30, 1000])
def test_chance_alone_rarely_harms_one_of_many_classes(count: int) -> None:
    job = FitJob(data=DataSpec(classes=tuple(map(str, range(50)))))
    draws = np.random.default_rng(0).multinomial(count, [0.1, 0.15, 0.15, 0.6], (200, 50))
    assert (
        np.mean(
            [bool(compare_versions(job, VersionOutcomes(draw)).harms) for draw in draws.tolist()]
        )
        <= 0.05
    )


def move_threshold(threshold: float) -> tuple[np.ndarray, np.ndarray]:
    """The weights of an inspector that finds a crack only above this reading."""
    return np.array([0, 0, 1, 0, 0, -threshold], np.float32), np.zeros(0, np.float32)


@pytest.fixture
def divided(tmp_path: Path) -> FitJob:
    return build_model_job(
        replace(
            JOB,
            data=replace(OWN, source=str(write_parts(tmp_path, 0.1)["device-0"]), partition="iid"),
        )
    ).job


def test_a_job_beside_requests_does_not_release_a_blind_model(
    divided: FitJob, tmp_path: Path
) -> None:
    releaser = VersionReleaser(
        Mock(config=divided, fetch_weights=lambda: move_threshold(99)),
        tmp_path / "site",
        RunFolder(tmp_path),
    )
    with pytest.raises(InvalidRelease, match="clearly worse for class crack"):
        releaser._release_if_better(1)


def test_a_class_is_not_lost_in_small_steps(divided: FitJob, tmp_path: Path) -> None:
    versions = VersionJudge(divided)
    accepted = []
    for threshold in np.arange(0.1, 3, 0.1):
        save_result(divided, *move_threshold(threshold), tmp_path / "weights")
        if versions.compare(tmp_path / "weights").is_better:
            versions.accept()
            accepted.append(threshold)
    assert 0 < max(accepted) < 1


# ---------------------------------------------------------------- rounds that are left out


@pytest.mark.parametrize("architecture", ["federated", "hierarchical"])
def test_the_report_says_why_a_client_fails_in_every_round(
    tmp_path: Path, architecture: str
) -> None:
    report, _ = train(
        write_parts(tmp_path, scales=(1, 1e37, 1)), model="normalised", architecture=architecture
    )
    assert "2 of 2 rounds went without device-1: an update has infinities or NaN" in show(report)


def test_the_report_counts_a_failed_attempt(tmp_path: Path) -> None:
    job, start = build_model_job(replace(JOB, round_deadline_s=1.5))
    arrivals = iter([0, 0, 0])
    with wires(
        job,
        lambda _, __, sent: next(arrivals, 1) if isinstance(sent, Contribution) else 1,
        start,
        write_parts(tmp_path),
    ) as nodes:
        assert "1 of 2 rounds went without attempt 1: no quorum" in show(nodes.run())


# ---------------------------------------------------------------- secure aggregation


def test_secure_aggregation_gives_the_plain_result_for_raw_readings(tmp_path: Path) -> None:
    files = write_parts(tmp_path, 0.5, scales=[(1e7, 1e-3)] * 3)
    plain, plain_weights = train(files, model="normalised")
    secure, secure_weights = train(files, model="normalised", secure_aggregation=True)
    np.testing.assert_allclose(secure_weights, plain_weights, rtol=1e-3)
    assert judge(secure).changes == judge(plain).changes


@pytest.mark.parametrize(("model", "scale"), [("inspector", 1e4), ("normalised", 1e12)])
def test_secure_aggregation_says_what_it_cannot_sum(
    tmp_path: Path, model: str, scale: float
) -> None:
    report, _ = train(
        write_parts(tmp_path, scales=(scale,) * 3), model=model, secure_aggregation=True
    )
    assert report.phase == "failed"
    assert "scale the inputs" in report.message


@pytest.mark.parametrize("lost", [Contribution, Revealed])
def test_secure_aggregation_hides_the_classes_of_a_client_even_if_the_comparison_fails(
    tmp_path: Path, lost: type
) -> None:
    job, start = build_model_job(replace(JOB, secure_aggregation=True, round_deadline_s=30.0))
    num_rows = {}

    def fate(source: str, target: str, message: Message) -> int:
        if (
            isinstance(message, Contribution)
            and message.scores
            and message.scores.by_class
            and target == "edge"
        ):
            num_rows[source] = len(message.scores.by_class)
        return int(not (num_rows and source == "device-2" and isinstance(message, lost)))

    with wires(job, fate, start, write_parts(tmp_path)) as nodes:
        assert_held_back(judge(nodes.run()), "cannot be compared", tmp_path)
    assert list(num_rows.values()) == [1, 1, 1]
