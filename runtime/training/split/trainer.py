"""Trainers of split learning jobs.

Devices train the client model, and the split server trains the server model.

Every client starts a round with the same weights and its own velocities, on both sides, and the
updates of all clients are averaged. This is SplitFedV1, and step by step equivalent to FedAvg with
the same clients and whole networks. A repeated round restarts from the velocities and examples of
its first attempt, so that no step counts twice.

`part` is the weights of the layers before the cut. In a round:
    server   weights of the whole network -> part
    device   part -> activations                    then, tau times:
    server   activations -> gradients               if the labels stay on the device: by way of
                                                    logits and logit_gradients
    device   gradients -> activations               after the last step: -> the trained part
    server   part -> update of the whole network

Source: Thapa et al., "SplitFed: When Federated Learning Meets Split Learning", AAAI 2022
(arXiv:2004.12088), algorithm 1.
"""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

import numpy as np
from msgspec.structs import replace
from torch import nn

from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.messages import FitJob, LocalSpec
from drlctl.runtime.models.learn.train import set_training_mode
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.local import load_training, make_client_spec, save_training
from drlctl.runtime.training.common.minibatches import draw_minibatch, seed_step_randomness
from drlctl.runtime.training.common.network import make_job_network, take_examples
from drlctl.runtime.training.common.optimiser import Optimiser
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.common.tasks import AfterStep, Prepare, Prepared
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.update_codec import UpdateCodec
from drlctl.runtime.training.split.model import split_model
from drlctl.runtime.training.split.party import Party, Tensors, compute_loss_and_gradient
from drlctl.runtime.training.split.tasks import SplitDone, SplitTask, make_reply
from drlctl.runtime.transport.codecs.payload import unpack


class SplitHalf:
    """One side of one client's network, with its optimiser and checkpoint."""

    def __init__(self, module: nn.Module, spec: LocalSpec, path: Path | None) -> None:
        self._module = module
        self._seed = spec.seed
        self._path = path
        self._optimiser = Optimiser(module, spec)
        self._party = Party(module, self._optimiser)
        self.num_steps = 0
        self._round = -1
        self._before = b""
        """Checkpoint from the start of round `_round`, for a repetition of that round."""
        if path is not None and path.is_file():
            self.num_steps = load_training(path.read_bytes(), module, self._optimiser)

    def begin(self, number: int, weights: np.ndarray) -> None:
        """Begin or repeat a round.

        Raises InvalidTensor for weights float32 [P] of another network.
        """
        if number == self._round:
            self.num_steps = load_training(self._before, self._module, self._optimiser)
        self._before = save_training(self._module, self._optimiser, self.num_steps)
        self._round = number
        flat.from_vector(self._module, weights)
        self._optimiser.forget_round()
        set_training_mode(self._module)

    def forward(self, inputs: Tensors) -> Tensors:
        """The activations to send."""
        with seed_step_randomness(self._seed, self.num_steps):
            return self._party.forward(inputs)

    def backward(self, gradients: Tensors) -> Tensors:
        """Take a step, and return the gradients to send."""
        with seed_step_randomness(self._seed, self.num_steps):
            out = self._party.backward(gradients)
        self.num_steps += 1
        return out

    def save(self) -> None:
        """Save a checkpoint for a restarted node. Raises OSError."""
        if self._path is not None:
            write_atomically(
                self._path, save_training(self._module, self._optimiser, self.num_steps)
            )


class SplitDevice:
    """The client's trainer: the stages before the cut, and the examples."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        job = prepare.job
        self._job = job
        self._after_step = after_step
        examples = load_job_data(job).part(prepare.client)
        self._images = examples.array[:, 0]
        self._labels = examples.labels
        self._spec = make_client_spec(job, prepare.client)
        self._front = take_examples(split_model(make_job_network(job), job.cut)[0], job.model_facts)
        self._half = SplitHalf(self._front, self._spec, _locate_half(prepare.folder, prepare.node))
        self.prepared = Prepared(
            num_examples=len(self._labels), num_parameters=flat.count_elements(self._front)
        )

    def answer(self, task: SplitTask) -> SplitDone:
        """Compute the next message.

        Raises InvalidTensor if the tensors are not the expected reply to the last one.
        """
        tensors = tuple(unpack(task.payload).tensors)
        match task.message.leg:
            case "part":
                self._half.begin(task.message.round, _get_only_tensor(tensors))
                done = self._advance(task, task.message.step)
            case "logits":
                loss, gradients = compute_loss_and_gradient(
                    tensors, self._labels[self._pick_batch()]
                )
                done = make_reply(task, "logit_gradients", pack_weights(gradients), loss)
            case "gradients":
                self._half.backward(tensors)
                done = self._advance(task, task.message.step + 1)
            case _:
                raise InvalidInput(f"a split client cannot process {task.message.leg!r}")

        self._after_step(f"{task.message.leg} -> {done.message.leg}")
        return done

    def _advance(self, task: SplitTask, step: int) -> SplitDone:
        """Reply with this step's activations, or after the last step with the client's weights.

        Those are only the client's part of the network.
        """
        if step == task.message.tau:
            self._half.save()
            return make_reply(task, "part", pack_weights([flat.to_vector(self._front)]))
        return make_reply(task, "activations", pack_weights(self._compute_activations()))

    def _pick_batch(self) -> np.ndarray:
        return draw_minibatch(
            len(self._labels), self._spec.batch_size, self._spec.seed, self._half.num_steps
        )

    def _compute_activations(self) -> list[np.ndarray]:
        """Activations of the next minibatch, with its labels if they may leave the device."""
        batch = self._pick_batch()
        activations = self._half.forward((self._images[batch],))
        return [*activations, *(() if self._job.labels_stay else (self._labels[batch],))]


class SplitServer:
    """The split server's trainer: the stages after the cut, separately for each client."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        self._job = prepare.job
        self._folder = prepare.folder
        self._after_step = after_step
        self._clients: dict[str, _ServedClient] = {}
        network = make_job_network(prepare.job)
        split_model(network, prepare.job.cut)  # refuse an invalid cut early
        self._codec = UpdateCodec(
            prepare.job, flat.count_elements(network), flat.count_trainable(network), seed=0
        )
        self.prepared = Prepared(num_parameters=flat.count_elements(network))

    def answer(self, task: SplitTask) -> SplitDone:
        """Compute the next message.

        Raises InvalidTensor if the tensors are not the expected reply to the last one.
        """
        if task.client not in self._clients:
            self._clients[task.client] = _ServedClient(
                self._job, _locate_half(self._folder, task.client), self._codec
            )
        done = self._clients[task.client].answer(task)
        self._after_step(f"{task.message.leg} -> {done.message.leg}")
        return done


class _ServedClient:
    """One client's whole network.

    The part after the cut is trained here; the rest only receives the client's weights.
    """

    def __init__(self, job: FitJob, path: Path | None, codec: UpdateCodec) -> None:
        self._job = job
        self._codec = codec
        self._network = make_job_network(job)
        self._front, self._back = split_model(self._network, job.cut)
        self._half = SplitHalf(self._back, job.local, path)
        self._first_weights = np.zeros(0, dtype=np.float32)

    def answer(self, task: SplitTask) -> SplitDone:
        tensors = tuple(unpack(task.payload).tensors)
        match task.message.leg:
            case "weights":
                self._first_weights = _get_only_tensor(tensors)
                flat.from_vector(self._network, self._first_weights)
                self._half.begin(task.message.round, flat.to_vector(self._back))
                return make_reply(task, "part", pack_weights([flat.to_vector(self._front)]))
            case "activations" if self._job.labels_stay:
                return make_reply(task, "logits", pack_weights(self._half.forward(tensors)))
            case "activations":
                labels = _get_labels(tensors)
                loss, gradients = compute_loss_and_gradient(
                    self._half.forward(tensors[:-1]), labels
                )
                return make_reply(
                    task, "gradients", pack_weights(self._half.backward(gradients)), loss
                )
            case "logit_gradients":
                return make_reply(task, "gradients", pack_weights(self._half.backward(tensors)))
            case "part":
                return self._update(task, _get_only_tensor(tensors))
            case _:
                raise InvalidInput(f"a split server cannot process {task.message.leg!r}")

    def _update(self, task: SplitTask, part: np.ndarray) -> SplitDone:
        """The round's update of the whole network, encoded for a Contribution."""
        flat.from_vector(self._front, part)
        update = flat.to_vector(self._network) - self._first_weights
        # Split jobs use stateless compressors.
        written = self._codec.write(update, None, number=task.message.round, sent_round=-1)
        self._half.save()
        return replace(make_reply(task, "update", written.payload), parameters=written.parameters)


def _locate_half(folder: Path | None, client: str) -> Path | None:
    if folder is None:
        return None
    return folder / f"{quote(client, safe='')}.half.safetensors"


def _get_only_tensor(tensors: Tensors) -> np.ndarray:
    if len(tensors) != 1:
        raise InvalidTensor(f"expected the weights as one tensor, got {len(tensors)}")
    return tensors[0]


def _get_labels(tensors: Tensors) -> np.ndarray:
    if len(tensors) < 2 or tensors[-1].ndim != 1:
        raise InvalidTensor(
            f"expected activations and labels [N], got {[each.shape for each in tensors]}"
        )
    return tensors[-1]
