"""Jobs on a range of small networks give the weights of FedAvg in plain PyTorch.

Only the order of the examples and the seeds of dropout come from drlctl.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file, save_file

from drlctl.runtime.artifacts.reading import Reading
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import (
    AirSpec,
    DataSpec,
    FitJob,
    LocalSpec,
    PrivacyConfig,
    TauSpec,
    TensorSpec,
)
from drlctl.runtime.models.spec.zoo import IMAGES, ModelSpec
from drlctl.runtime.training import model
from drlctl.runtime.training.common.minibatches import derive_step_seed, draw_minibatch
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.model import ModelJob, build_model_job, save_result
from tests.support.training import networks
from tests.support.training.networks import NUM_CLASSES, WIDTH, Plain
from tests.support.training.wires import FEDNOVA, wires

pytestmark = pytest.mark.slow

State = dict[str, torch.Tensor]
Add = Callable[[type[Plain]], Plain]
PRIVACY = PrivacyConfig(max_norm=1.0, noise_multiplier=0.01, sampling_fraction=1.0)
NEW_FACTS = {"training_outputs", "lowest_layers", "tensor_roles"}
"""The fields for which a node of version 0.4.0 refuses a job."""


@pytest.fixture
def job(tmp_path: Path) -> FitJob:
    """Two rounds of three steps, at two clients of different sizes."""
    rng = np.random.default_rng(0)
    labels = rng.integers(NUM_CLASSES, size=120)
    readings = rng.normal(size=(NUM_CLASSES, WIDTH))[labels] + rng.normal(size=(120, WIDTH))
    np.savez(tmp_path / "data.npz", input=readings.astype(np.float32), labels=labels)
    return FitJob(
        name="j",
        model="mine",
        data=DataSpec(source=str(tmp_path / "data.npz"), num_clients=2, alpha=2.0),
        rounds=2,
        tau=TauSpec(tau=3),
        local=LocalSpec(batch_size=8),
        max_claim=0,
        round_deadline_s=1000.0,
    )


@pytest.fixture
def add(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Add:
    """Makes a network the model `mine`, without the seconds that an export takes."""

    def add(kind: type[Plain]) -> Plain:
        torch.manual_seed(1)
        network = kind()
        network.age()
        save_file(network.state_dict(), tmp_path / "mine.safetensors")

        with torch.no_grad():
            served = network.eval()(torch.randn(5, WIDTH))
        scores = served[0] if isinstance(served, tuple) else served
        spec = ModelSpec(
            name="mine",
            factory=f"{networks.__name__}:{kind.__name__}",
            weights=str(tmp_path / "mine.safetensors"),
            input=TensorSpec(shape=(1, WIDTH), dtype="float32"),
            own_outputs=(TensorSpec(shape=(1, NUM_CLASSES), dtype="float32"),),
            reading=Reading(scores="probabilities" if scores.min() >= 0 else "logits"),
            variants=("fp32",),
            fit=replace(IMAGES, epochs=0),
        )
        manifest = SimpleNamespace(prediction_type="class", classes=(), version="1")
        monkeypatch.setattr(model, "find_spec", lambda _: spec)
        monkeypatch.setattr(model, "ensure_model", lambda _: tmp_path)
        monkeypatch.setattr(model, "load_manifest", lambda _: manifest)
        return network

    return add


def train(built: ModelJob) -> State:
    """The state dict that the job's user gets."""
    with wires(built.job, start=built.start) as nodes:
        report = nodes.run()
        weights = nodes._nodes["cloud"].part.role.weights
    assert report.phase == "done", report.message
    result = Path(built.job.data.source).with_name("result.safetensors")
    save_result(built.job, weights, built.start[1], result)
    return load_file(result)


def average_plainly(network: Plain, job: FitJob, frozen: Sequence[str] = ()) -> State:
    data = load_job_data(job)
    state = network.state_dict()
    for number in range(job.rounds):
        total = dict.fromkeys(state, torch.zeros((), dtype=torch.float64))
        for client in range(job.data.num_clients):
            part = data.part(client)
            readings, labels = torch.tensor(part.array[:, 0]), torch.tensor(part.labels)
            own = type(network)().train()
            own.load_state_dict(copy.deepcopy(state))
            for name in frozen:
                own.get_submodule(name).requires_grad_(requires_grad=False).eval()

            optimiser = torch.optim.SGD(own.parameters(), job.local.learning_rate)
            for step in range(number * job.tau.tau, (number + 1) * job.tau.tau):
                rows = draw_minibatch(len(labels), job.local.batch_size, client, step)
                torch.manual_seed(derive_step_seed(client, step))
                optimiser.zero_grad()
                own.compute_loss(own(readings[rows]), labels[rows]).backward()
                optimiser.step()

            share = len(labels) / len(data.train.labels)
            total = {name: total[name] + share * own.state_dict()[name].double() for name in state}

        state = {
            name: (mean if state[name].is_floating_point() else mean.round()).to(state[name].dtype)
            for name, mean in total.items()
        }
    return state


def assert_same(found: State, expected: State) -> None:
    """Except for the counts of batches, whose effect shows in the running statistics."""
    assert found.keys() == expected.keys()
    names = [name for name in expected if not name.endswith("num_batches_tracked")]
    torch.testing.assert_close(
        *({name: state[name] for name in names} for state in (found, expected)), atol=1e-5, rtol=0
    )


@pytest.mark.parametrize(
    "kind",
    [
        Plain,
        networks.SoftmaxInServing,
        networks.BothInServing,
        networks.SigmoidInServing,
        networks.LogSoftmaxInTraining,
        networks.AlwaysSoftmax,
        networks.SoftmaxInTraining,
        networks.AuxiliaryFirst,
        networks.MeanOfHeads,
        networks.Constants,
        networks.Attention,
        networks.OwnStatistics,
        networks.RarelyWritten,
        networks.Normalisations,
        networks.Interleaved,
        networks.Skipping,
    ],
)
def test_a_job_gives_the_weights_of_plain_fedavg(add: Add, job: FitJob, kind: type[Plain]) -> None:
    network = add(kind)
    built = build_model_job(job)
    assert_same(train(built), average_plainly(network, built.job))


@pytest.mark.parametrize(
    ("kind", "lowest"),
    [
        (Plain, ["body"]),
        (networks.Interleaved, ["linears.a", "norms.0", "linears.b"]),
        (networks.Skipping, ["first", "skipped"]),
        (networks.Attention, ["attention"]),
        (networks.Constants, ["body"]),
    ],
)
def test_the_layers_that_run_first_are_frozen_and_named(
    add: Add, job: FitJob, kind: type[Plain], lowest: list[str]
) -> None:
    network = add(kind)
    lines: list[str] = []
    built = build_model_job(replace(job, frozen_layers=len(lowest)), lines.append)
    assert lines == [f"frozen layers: {', '.join(lowest)}"]
    assert_same(train(built), average_plainly(network, built.job, lowest))


@pytest.mark.parametrize(
    "kind",
    [Plain, networks.SoftmaxInServing, networks.AuxiliaryFirst, networks.SharperInTraining],
)
def test_the_head_that_serves_is_trained(add: Add, job: FitJob, kind: type[Plain]) -> None:
    network = add(kind)
    built = build_model_job(replace(job, head_only=True))
    assert_same(train(built), average_plainly(network, built.job, ["body"]))


def test_an_auxiliary_output_is_named_and_new_classes_go_to_the_other(
    add: Add, job: FitJob
) -> None:
    add(networks.AuxiliaryFirst)
    lines: list[str] = []
    data = replace(job.data, classes=tuple("abcde"))
    state = train(build_model_job(replace(job, data=data), lines.append))
    assert lines == ["the loss leaves out outputs that do not serve: 0"]
    assert (len(state["head.bias"]), len(state["auxiliary.bias"])) == (5, NUM_CLASSES)


@pytest.mark.parametrize(
    "changes",
    [
        {"privacy": PRIVACY},
        {"air": AirSpec()},
        {"aggregator": identify_code(FEDNOVA)},
        {"aggregator": "fedadam", "compressor": "sign+ef"},
        {"secure_aggregation": True},
        {"architecture": "hierarchical"},
        {"architecture": "centralised"},
        {"architecture": "gossip"},
    ],
    ids=lambda changes: str(changes.get("architecture") or ",".join(changes)),
)
def test_constants_stay_bit_for_bit_while_statistics_move(
    add: Add, job: FitJob, changes: dict[str, Any]
) -> None:
    before = add(networks.Constants).state_dict()
    job = replace(job, data=replace(job.data, num_clients=3), **changes)
    after = train(build_model_job(job))
    same = {name for name in before if torch.equal(before[name], after[name])}
    constants = {"scale", "order", "is_used", "body.0.weight_mask"}
    assert same - {"body.1.num_batches_tracked"} == constants


def test_the_statistics_of_a_skipped_layer_are_no_constants(add: Add, job: FitJob) -> None:
    add(networks.Skipping)
    assert train(build_model_job(replace(job, privacy=PRIVACY)))["skipped.1.running_mean"].all()


def test_a_job_fails_if_training_changes_what_it_took_for_a_constant(add: Add, job: FitJob) -> None:
    add(networks.RarelyWritten)
    built = build_model_job(replace(job, privacy=PRIVACY))
    with wires(built.job, start=built.start) as nodes:
        report = nodes.run()
    assert (report.phase, report.round) == ("failed", 0)
    assert "training has changed the buffer mean" in report.message


@pytest.mark.parametrize(
    ("kind", "changes", "reason"),
    [
        (networks.OnlyFeaturesInTraining, {}, r"training mode: expected scores \[2, 4\].* head"),
        (networks.Ambiguous, {}, "training mode: its outputs 0 and 1 could both"),
        (networks.Growing, {}, "resizes seen"),
        (networks.Interleaved, {"frozen_layers": 6}, "runs 6: linears.a, .*, body, head$"),
    ],
)
def test_what_cannot_be_trained_is_refused_with_the_reason(
    add: Add, job: FitJob, kind: type[Plain], changes: dict[str, Any], reason: str
) -> None:
    add(kind)
    with pytest.raises(InvalidModel, match=reason):
        build_model_job(replace(job, **changes))


# ---------------------------------------------------------------- beside version 0.4.0


@pytest.mark.parametrize(
    ("kind", "changes", "expected"),
    [
        (Plain, {"frozen_layers": 1, "privacy": PRIVACY}, set()),
        (networks.AlwaysSoftmax, {"head_only": True}, set()),
        (networks.RarelyWritten, {}, set()),
        (networks.SoftmaxInServing, {}, {"training_outputs"}),
        (networks.Interleaved, {"frozen_layers": 2}, {"lowest_layers"}),
        (networks.RarelyWritten, {"privacy": PRIVACY}, {"tensor_roles"}),
    ],
)
def test_a_job_has_new_fields_only_if_older_nodes_would_train_it_wrongly(
    add: Add, job: FitJob, kind: type[Plain], changes: dict[str, Any], expected: set[str]
) -> None:
    add(kind)
    sent = msgspec.msgpack.encode(build_model_job(replace(job, **changes)).job)
    assert NEW_FACTS & msgspec.msgpack.decode(sent)["facts"].keys() == expected


def test_a_job_that_has_begun_keeps_the_layout_of_its_checkpoints(add: Add, job: FitJob) -> None:
    """Version 0.4.0 froze the layers that are declared first, and stored no names."""
    network = add(networks.Skipping)
    new = build_model_job(replace(job, frozen_layers=1)).job
    old = replace(new, facts=replace(new.model_facts, lowest_layers=()))
    assert build_model_job(new).job == new
    assert_same(train(build_model_job(old)), average_plainly(network, old, ["body"]))


def test_a_node_refuses_to_take_logits_for_the_probabilities_of_an_older_trainer(
    add: Add, job: FitJob
) -> None:
    add(networks.SoftmaxInServing)
    job, start = build_model_job(job)
    old = replace(job, facts=replace(job.model_facts, training_outputs=()))
    with wires(old, start=start) as nodes:
        assert "upgrade drlctl on the trainer's host" in nodes.run().message
