"""Jobs of an added model, on the clients' own data and on divided data."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import AirSpec, DataSpec, FitJob, LocalSpec, Message, PrivacyConfig, Round, StragglerSpec, TauSpec, TensorPart
from drlctl.runtime.models.added.hub_architectures import transformers
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own
from drlctl.runtime.models.learn.trained_network import own_network
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.training.common import parts
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.model import job_of_model, save_result
from tests.runtime.training.shops import COLOURS, FACTORY, MEAN, STD, Shades, paint_shops, plain_answers
from tests.runtime.training.wires import wires

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("own data")]

OWN = DataSpec(source="stock", partition="own", num_clients=3, classes=tuple(COLOURS))
JOB = FitJob(
    name="j",
    model="shades",
    data=OWN,
    rounds=4,
    round_deadline_s=1000.0,
    local=LocalSpec(optimiser="adamw", learning_rate=0.03, batch_size=8, epochs=2),
)


@pytest.fixture(scope="module")
def shops(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Path]]:
    """The clients' folders. The model `shades` is added meanwhile."""
    folder = tmp_path_factory.mktemp("shops")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_MODELS", str(folder / "models"))
        settings = Settings(mean=MEAN, std=STD, classes=("a", "b", "blue", "d", "e"))
        build_own(add_spec(FACTORY, ModelOptions(name="shades", shape=(1, 3, 8, 8), settings=settings)))
        yield paint_shops(folder)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"head_only": True},
        {"head_only": True, "architecture": "hierarchical", "edge_rounds": 2},
        {"head_only": True, "secure_aggregation": True, "target_accuracy": 1.1},
        {"compressor": "qsgd8", "aggregator": "median"},
        {"privacy": PrivacyConfig(max_norm=10.0, noise_multiplier=1e-4, sampling_fraction=1.0)},
        {"air": AirSpec()},
        {"stragglers": StragglerSpec(rule="leave_out")},
        {"tau": TauSpec(rule="adaptive", tau=1), "local": LocalSpec(learning_rate=0.3)},
    ],
    ids=",".join,
)
def test_clients_report_what_plain_pytorch_measures(shops: dict[str, Path], tmp_path: Path, changes: dict[str, Any]) -> None:
    """With every technique that takes own data. The state dict has the model's frozen layers, and the loss has fallen."""
    job, start = job_of_model(replace(JOB, **changes))
    with wires(job, start=start, own=shops) as nodes:
        report = nodes.run()
    assert (report.phase, [record.round for record in report.records]) == ("done", [1, 2, 3, 4]), report.message
    save_result(job, nodes.weights, start[1], tmp_path / "result")
    state = load_file(tmp_path / "result")
    before, after = report.records[0].held_back_before, report.records[-1].held_back
    for name, folder in shops.items():
        assert (after[name].num_right, after[name].loss) == pytest.approx(plain_answers(state, folder), abs=1e-4)
    assert after["device-0"].loss < before["device-0"].loss
    assert report.records[-1].accuracy == sum(one.num_right for one in after.values()) / 21
    added = own_network(find_spec("shades")).state_dict()
    assert torch.equal(state["body.0.weight"], added["body.0.weight"]) == job.head_only
    assert torch.equal(state["body.1.running_mean"], added["body.1.running_mean"]) == job.head_only


def test_weights_in_parts_give_the_same_result_and_are_sent_once(shops: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    job, start = job_of_model(JOB)
    with wires(job, start=start, own=shops) as whole:
        whole.run()
    monkeypatch.setattr(parts, "WHOLE_BYTES", 100)
    monkeypatch.setattr(parts, "PART_BYTES", 100)
    with wires(job, start=start, own=shops) as nodes:
        nodes.run()
    np.testing.assert_array_equal(nodes.weights, whole.weights)
    to_device = [type(message) for _, target, message in nodes.delivered if target == "device-0"]
    assert to_device.count(Round) == job.rounds + 1 < to_device.count(TensorPart)


def test_rounds_do_not_wait_for_a_client_that_has_gone_and_take_it_back(shops: dict[str, Path]) -> None:
    job, start = job_of_model(replace(JOB, head_only=True, rounds=6))
    away: set[str] = set()

    def fate(source: str, target: str, message: Message) -> int:
        return int(away.isdisjoint((source, target)))

    with wires(job, fate, start, shops) as nodes:
        nodes.run(lambda _: nodes.report().round == 1)
        away.add("device-1")
        nodes.run(lambda _: nodes.report().round == 3)
        away.clear()
        nodes.restart("device-1")
        report = nodes.run()
    assert report.records[2].missing == ("device-1",)
    assert "device-1" in report.records[-1].clients
    assert nodes.at_s < job.round_deadline_s / 10


def test_a_server_that_starts_again_goes_on_and_keeps_the_first_accuracy(shops: dict[str, Path], tmp_path: Path) -> None:
    job, start = job_of_model(replace(JOB, head_only=True, folder=str(tmp_path / "j")))
    with wires(job, start=start, own=shops) as nodes:
        saved = nodes.run(lambda _: nodes.report().round == 2).records
        nodes.restart("cloud")
        report = nodes.run()
    assert (report.phase, report.records[:2]) == ("done", saved)
    assert len(report.records[0].held_back_before) == len(report.records[-1].held_back) == 3


@pytest.mark.parametrize("architecture", ["federated", "centralised", "gossip"])
def test_divided_data_start_from_the_weights_of_the_model(shops: dict[str, Path], architecture: str) -> None:
    """Steps that are too small to matter leave them as they are."""
    data = replace(OWN, source=str(shops["device-0"]), partition="iid")
    job, start = job_of_model(replace(JOB, architecture=architecture, data=data, rounds=1, local=LocalSpec(learning_rate=1e-9)))
    with wires(replace(job, seed=5), start=start) as nodes:
        assert nodes.run().phase == "done"
        role = nodes._nodes["cloud"].part._role
    assert role is not None
    assert role.weights is not None
    assert job.facts is not None
    np.testing.assert_allclose(role.weights[: job.facts.num_trained], start[0][: job.facts.num_trained], atol=1e-6)


def test_a_new_head_keeps_the_classes_that_the_model_knows(shops: dict[str, Path]) -> None:
    _, (head, _) = job_of_model(replace(JOB, head_only=True))
    added = own_network(find_spec("shades")).state_dict()
    np.testing.assert_array_equal(head[:24].reshape(3, 8)[list(COLOURS).index("blue")], added["last.weight"][2])


def test_a_node_with_other_code_refuses(shops: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    job, _ = job_of_model(JOB)
    other = Shades()
    other.body[0] = torch.nn.Conv2d(3, 8, 1)
    monkeypatch.setattr("tests.runtime.training.shops.Shades", lambda: other)
    with pytest.raises(InvalidModel, match="other layers here than on the trainer's host"):
        make_job_network(job)


@pytest.mark.parametrize("architecture", ["centralised", "split", "gossip", "local"])
def test_other_architectures_say_why_they_take_no_own_data(architecture: str) -> None:
    with pytest.raises(ValueError, match="use `federated`"):
        replace(JOB, architecture=architecture, cut=1, local=LocalSpec())


@pytest.mark.parametrize(
    "setting", [{"auto_map": {}}, {"text_config": {"_attn_implementation": "owner/kernel"}}, {"backbone": "owner/name"}]
)
def test_a_configuration_cannot_name_code_or_a_download(setting: dict[str, Any]) -> None:
    with pytest.raises(InvalidModel, match="can load files or code"):
        transformers({"architectures": ["ResNetForImageClassification"], **setting})
