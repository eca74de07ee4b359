"""Jobs of an added model, on the clients' own data and on divided data."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.messages import (
    AirSpec,
    DataSpec,
    FitJob,
    LocalSpec,
    Message,
    PrivacyConfig,
    Round,
    StragglerSpec,
    TauSpec,
    TensorPart,
)
from drlctl.runtime.models.added.hub_architectures import transformers
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own
from drlctl.runtime.models.learn.trained_network import make_own_network
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.training.common import parts
from drlctl.runtime.training.common.checkpoint import read_trained
from drlctl.runtime.training.common.minibatches import derive_step_seed, draw_minibatch
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.common.tasks import Hardware, Prepare
from drlctl.runtime.training.model import build_model_job, save_result
from drlctl.runtime.training.trainers import choose_hardware
from tests.support.training.shops import (
    COLOURS,
    FACTORY,
    MEAN,
    STD,
    Shades,
    in_sequence,
    paint_shops,
    plain_examples,
    plain_scores,
)
from tests.support.training.wires import FEDNOVA, wires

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
        settings = Settings(colours="rgb", mean=MEAN, std=STD, classes=("a", "b", "blue", "d", "e"))
        build_own(
            add_spec(FACTORY, ModelOptions(name="shades", shape=(1, 3, 8, 8), settings=settings))
        )
        sequence = ModelOptions(
            name="sequence", shape=(1, 3, 8, 8), settings=replace(settings, classes=tuple(COLOURS))
        )
        build_own(add_spec(FACTORY.replace("Shades", "in_sequence"), sequence))
        yield paint_shops(folder)


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"head_only": True},
        {"frozen_layers": 1},
        {"head_only": True, "architecture": "hierarchical", "edge_rounds": 2},
        {"head_only": True, "secure_aggregation": True, "target_accuracy": 1.1},
        {"compressor": "qsgd8", "aggregator": "median"},
        {"privacy": PrivacyConfig(max_norm=10.0, noise_multiplier=1e-4, sampling_fraction=1.0)},
        {"aggregator": identify_code(FEDNOVA)},
        {"air": AirSpec()},
        {"stragglers": StragglerSpec(rule="leave_out")},
        {"tau": TauSpec(rule="adaptive", tau=1), "local": LocalSpec(learning_rate=0.3)},
    ],
    ids=",".join,
)
def test_clients_report_what_plain_pytorch_measures(
    shops: dict[str, Path], tmp_path: Path, changes: dict[str, Any]
) -> None:
    """With every technique that takes own data.

    The state dict has the model's frozen layers, and the loss has fallen.
    """
    job, start = build_model_job(replace(JOB, **changes))
    with wires(job, start=start, own=shops) as nodes:
        report = nodes.run()

    assert (report.phase, [record.round for record in report.records]) == ("done", [1, 2, 3, 4]), (
        report.message
    )
    save_result(job, nodes.weights, start[1], tmp_path / "result")
    state = load_file(tmp_path / "result")
    save_result(job, *start, tmp_path / "first")
    after, comparison = report.records[-1].held_back, report.records[-1].comparison
    assert comparison is not None
    assert [sum(outcomes) for outcomes in comparison.by_class] == [6, 9, 6]
    assert [lost + kept for _, _, lost, kept in comparison.by_class] == [0, 0, 6], (
        "the old version has only the class blue"
    )
    for name, folder in shops.items():
        assert (after[name].num_correct, after[name].loss) == pytest.approx(
            plain_scores(state, folder), abs=1e-4
        )

    assert (
        after["device-0"].loss < plain_scores(load_file(tmp_path / "first"), shops["device-0"])[1]
    )
    assert report.records[-1].accuracy == sum(one.num_correct for one in after.values()) / 21
    added = make_own_network(find_spec("shades")).state_dict()
    assert torch.equal(state["body.0.weight"], added["body.0.weight"]) == job.freezes_layers
    assert (
        torch.equal(state["body.1.running_mean"], added["body.1.running_mean"])
        == job.freezes_layers
    )


@pytest.mark.parametrize("optimiser", ["sgd", "adamw"])
def test_rounds_are_fedavg_in_plain_pytorch(
    shops: dict[str, Path], tmp_path: Path, optimiser: Literal["sgd", "adamw"]
) -> None:
    """With batch normalisation, dropout and clients of different sizes.

    Only the order of examples and the seeds come from drlctl.
    """
    local = LocalSpec(
        optimiser=optimiser, learning_rate=0.01, weight_decay=0.1, batch_size=8, epochs=1
    )
    job, start = build_model_job(replace(JOB, model="sequence", rounds=2, local=local))
    with wires(job, start=start, own=shops) as nodes:
        nodes.run()

    save_result(job, nodes.weights, start[1], tmp_path / "result")
    state = make_own_network(find_spec("sequence")).state_dict()
    parts = [plain_examples(folder / "train") for folder in shops.values()]
    for number in range(job.rounds):
        total = dict.fromkeys(state, torch.zeros(()))
        for client, (images, labels) in enumerate(parts):
            network = in_sequence()
            network.load_state_dict(state)
            steps = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[optimiser](
                network.parameters(), lr=0.01, weight_decay=0.1
            )
            for step in range(number * (len(labels) // 8), (number + 1) * (len(labels) // 8)):
                batch = torch.from_numpy(draw_minibatch(len(labels), 8, client, step))
                torch.manual_seed(derive_step_seed(client, step))
                steps.zero_grad()
                torch.autograd.backward(
                    torch.nn.functional.cross_entropy(network(images[batch]), labels[batch])
                )
                steps.step()
            total = {
                name: total[name] + value * len(labels) / 84
                for name, value in network.state_dict().items()
            }
        state = total

    result = load_file(tmp_path / "result")
    # The gradient of 0.bias is rounding error.
    for name in ("0.weight", "1.weight", "1.bias", "1.running_var", "5.weight", "5.bias"):
        torch.testing.assert_close(result[name], state[name], atol=1e-4, rtol=0)


def test_split_learning_of_a_model_gives_the_weights_of_fedavg(
    shops: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The two draw other masks.
    monkeypatch.setattr(torch.nn.Dropout, "forward", lambda _, values: values)
    data = replace(OWN, source=str(shops["device-0"]), partition="iid")
    job, start = build_model_job(
        replace(JOB, model="sequence", data=data, rounds=2, local=LocalSpec(), tau=TauSpec(tau=2))
    )
    with (
        wires(job, start=start) as whole,
        wires(replace(job, architecture="split", cut=2), start=start) as split,
    ):
        assert whole.run().phase == split.run().phase == "done"
    np.testing.assert_allclose(split.weights, whole.weights, atol=1e-5)


def test_a_failed_job_has_the_reason_of_a_client(shops: dict[str, Path]) -> None:
    job, start = build_model_job(
        replace(
            JOB,
            architecture="hierarchical",
            max_failed_rounds=1,
            local=LocalSpec(learning_rate=1e30),
        )
    )
    with wires(job, start=start, own=shops) as nodes:
        assert "lower the learning rate" in nodes.run().message


def test_weights_in_parts_give_the_same_result_and_are_sent_once(
    shops: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    job, start = build_model_job(JOB)
    with wires(job, start=start, own=shops) as whole:
        whole.run()
    monkeypatch.setattr(parts, "WHOLE_BYTES", 100)
    monkeypatch.setattr(parts, "PART_BYTES", 100)
    with wires(job, start=start, own=shops) as nodes:
        nodes.run()
    np.testing.assert_array_equal(nodes.weights, whole.weights)
    to_device = [type(message) for _, target, message in nodes.delivered if target == "device-0"]
    assert to_device.count(Round) == job.rounds + 2 < to_device.count(TensorPart)


@pytest.mark.parametrize(
    "patches",
    [{"worker.REPORT_INTERVAL_S": 0.0}, {"common.parts.WHOLE_BYTES": 100}],
    ids=["evaluating", "receiving parts"],
)
def test_a_client_makes_progress_without_local_steps(
    shops: dict[str, Path],
    monkeypatch: pytest.MonkeyPatch,
    patches: dict[str, float],
) -> None:
    job, start = build_model_job(replace(JOB, rounds=1))

    def count_progress_in_evaluation() -> int:
        with wires(job, start=start, own=shops) as nodes:
            server = nodes._nodes["cloud"].part.role
            device = nodes._nodes["device-0"].part._node
            nodes.run(lambda _: server.is_evaluating)
            before = device.progress
            nodes.run()
            return device.progress - before

    monkeypatch.setattr("drlctl.runtime.training.worker.REPORT_INTERVAL_S", 1e9)
    unreported = count_progress_in_evaluation()

    for name, value in patches.items():
        monkeypatch.setattr(f"drlctl.runtime.training.{name}", value)
    assert count_progress_in_evaluation() > unreported


def test_rounds_do_not_wait_for_a_client_that_has_gone_and_take_it_back(
    shops: dict[str, Path],
) -> None:
    job, start = build_model_job(replace(JOB, head_only=True, rounds=6))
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


def test_a_server_that_starts_again_goes_on(shops: dict[str, Path], tmp_path: Path) -> None:
    job, start = build_model_job(replace(JOB, head_only=True, folder=str(tmp_path / "j")))
    with wires(job, start=start, own=shops) as nodes:
        saved = nodes.run(lambda _: nodes.report().round == 2).records
        nodes.restart("cloud")
        report = nodes.run()
    assert (report.phase, report.records[:2]) == ("done", saved)
    assert len(report.records[-1].held_back) == 3
    assert report.records[-1].comparison is not None


@pytest.mark.parametrize("architecture", ["federated", "centralised", "gossip"])
def test_divided_data_start_from_the_weights_of_the_model(
    shops: dict[str, Path], architecture: str
) -> None:
    """Steps that are too small to matter leave them as they are."""
    data = replace(OWN, source=str(shops["device-0"]), partition="iid")
    job, start = build_model_job(
        replace(
            JOB, architecture=architecture, data=data, rounds=1, local=LocalSpec(learning_rate=1e-9)
        )
    )
    with wires(replace(job, seed=5), start=start) as nodes:
        assert nodes.run().phase == "done"
        role = nodes._nodes["cloud"].part.role

    assert role is not None
    assert role.weights is not None
    assert job.facts is not None
    np.testing.assert_allclose(
        role.weights[: job.facts.num_trained], start[0][: job.facts.num_trained], atol=1e-6
    )


def test_a_new_head_keeps_the_classes_that_the_model_knows(shops: dict[str, Path]) -> None:
    _, (head, _) = build_model_job(replace(JOB, head_only=True))
    added = make_own_network(find_spec("shades")).state_dict()
    np.testing.assert_array_equal(
        head[:24].reshape(3, 8)[list(COLOURS).index("blue")], added["last.weight"][2]
    )


@pytest.mark.parametrize(
    ("place", "layer", "reason"),
    [
        (0, torch.nn.Conv2d(3, 8, 1), "other layers here"),
        (2, torch.nn.GELU(), "gives other predictions"),
    ],
)
def test_a_node_with_other_code_refuses(
    shops: dict[str, Path],
    monkeypatch: pytest.MonkeyPatch,
    place: int,
    layer: torch.nn.Module,
    reason: str,
) -> None:
    job, _ = build_model_job(JOB)
    other = Shades()
    other.body[place] = layer
    monkeypatch.setattr("tests.support.training.shops.Shades", lambda: other)
    with pytest.raises(InvalidModel, match=reason):
        make_job_network(job)


def test_a_network_without_a_gradient_is_refused_at_the_start(
    shops: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Shades, "forward", torch.no_grad()(Shades.forward))
    with pytest.raises(InvalidModel, match="fails in a training step"):
        build_model_job(JOB)


def test_a_network_with_values_that_nodes_do_not_get_is_refused(
    shops: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The factory draws an order of the channels, and the job has another seed than the model."""

    def shuffling() -> Shades:
        network = Shades()
        network.register_buffer("order", torch.randperm(8), persistent=False)
        network.last.register_forward_pre_hook(
            lambda _, given: given[0][:, network.get_buffer("order")]
        )
        return network

    monkeypatch.setattr("tests.support.training.shops.Shades", shuffling)
    with pytest.raises(InvalidModel, match="must always create the same other values"):
        build_model_job(replace(JOB, seed=7))


def test_asking_for_a_gpu_that_is_missing_is_an_error() -> None:
    with pytest.raises(InvalidConfig, match="finds no cuda:99 on this node"):
        choose_hardware(
            Prepare(job=JOB, role="client", node="shop", client=0, slowdown=1.0), "cuda:99"
        )


@pytest.mark.parametrize("architecture", ["centralised", "split", "gossip", "local"])
def test_other_architectures_say_why_they_take_no_own_data(architecture: str) -> None:
    with pytest.raises(ValueError, match="use `federated`"):
        replace(JOB, architecture=architecture, cut=1, local=LocalSpec())


@pytest.mark.parametrize(
    "setting",
    [
        {"auto_map": {}},
        {"text_config": {"_attn_implementation": "owner/kernel"}},
        {"backbone": "owner/name"},
    ],
)
def test_a_configuration_cannot_name_code_or_a_download(setting: dict[str, Any]) -> None:
    with pytest.raises(InvalidModel, match="can load files or code"):
        transformers({"architectures": ["ResNetForImageClassification"], **setting})


@pytest.fixture(scope="module")
def other_device() -> Hardware:
    """Stands in for a GPU: torch's lazy tensors compute on the CPU, but neither mix with its
    tensors nor become arrays.
    """
    importlib.import_module("torch._lazy.ts_backend").init()
    return Hardware(device="lazy")


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {"head_only": True, "local": LocalSpec()},
        {"local": LocalSpec(momentum=0.5, proximal=0.1, max_gradient_norm=1.0)},
    ],
    ids=["head", "whole"],
)
def test_another_device_gives_the_same_weights(
    shops: dict[str, Path],
    other_device: Hardware,
    monkeypatch: pytest.MonkeyPatch,
    changes: dict[str, Any],
) -> None:
    job, start = build_model_job(replace(JOB, rounds=1, tau=TauSpec(tau=2), **changes))
    with wires(job, start=start, own=shops) as on_cpu:
        on_cpu.run()

    monkeypatch.setattr(
        "drlctl.runtime.training.trainers.choose_hardware", lambda *_: (other_device, "lazy")
    )
    with wires(job, start=start, own=shops) as nodes:
        report = nodes.run()

    assert report.phase == "done", report.message
    assert job.facts is not None
    trained = slice(job.facts.num_trained)  # lazy tensors keep no running statistics
    np.testing.assert_allclose(nodes.weights[trained], on_cpu.weights[trained], atol=1e-4)


def test_a_local_job_starts_from_the_weights_of_its_model(
    shops: dict[str, Path], tmp_path: Path
) -> None:
    data = replace(OWN, source=str(shops["device-0"]), partition="iid")
    job, start = build_model_job(
        replace(JOB, architecture="local", data=data, rounds=1, local=LocalSpec(learning_rate=1e-9))
    )
    with wires(replace(job, folder=str(tmp_path / "j")), start=start) as nodes:
        assert nodes.run().phase == "done"
    trained = slice(job.model_facts.num_trained)
    np.testing.assert_allclose(
        read_trained(tmp_path / "j/device-1")[trained], start[0][trained], atol=1e-6
    )
