"""Training of networks with several exits, from scratch, by distillation, or as fine-tuning.

    loss = sum over exits e of w_e L_e
    L_e  = (1 - a) CE(z_e, y) + a T^2 KL(softmax(t / T) || softmax(z_e / T))

z_e are the exit's logits, y is the label, t are the teacher's last logits, T is the temperature,
and a the teacher's share (0 without one).
Sources: Teerapittayanon, McDanel, Kung, "BranchyNet", ICPR 2016, section III.B (sum over exits);
Hinton, Vinyals, Dean, "Distilling the Knowledge in a Neural Network", arXiv:1503.02531, section 2
(distillation).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.transfer import group_parameters, split_frozen
from drlctl.runtime.models.networks.pixels import WHITE

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import FitSpec


Progress = Callable[[float], None]
Distortion = Callable[[torch.Tensor], torch.Tensor]
"""Images uint8 [N, C, H, W] -> the same images, changed."""

TRAINING_SIDE = 5 / 7
"""Side length of a photograph in training, relative to the network's input: 160 pixels of 224."""
MIN_PART = 0.4
"""Smallest side of a random crop, as a share of the photograph's side."""
MAX_BRIGHTNESS, MAX_CONTRAST = 20.0, 0.2
"""The largest random changes of a photograph's brightness and contrast.

The brightness is on the scale 0..255, and the contrast is a share.
"""
TEMPERATURE = 4.0
"""Divisor of the logits in distillation. A higher one gives the wrong classes more influence."""
TEACHER_SHARE = 0.7
"""Share of the distillation in the loss. The labels have the rest."""


def train_network(
    whole: nn.Module,
    train: Examples,
    spec: FitSpec,
    *,
    exit_weights: Sequence[float] = (),
    teacher: nn.Module | None = None,
    distort: Distortion | None = None,
    progress: Progress | None = None,
) -> None:
    """Train a network in place, and leave it in evaluation mode.

    It draws from torch's random generator, so call it inside `use_seed`. On CPUs, it is faster in
    the channels-last memory format.

    Args:
        whole: The network. It takes uint8 [N, C, H, W], and returns a list of logits
            [N, num_classes], one per exit.
        train: The training examples.
        spec: The hyperparameters.
        exit_weights: The weights of the exits' losses, by default 1.
        teacher: A network of the same kind, from whose last exit all exits learn.
        distort: Applied to the images of each batch after the augmentation.
        progress: Called with the completed share after each batch.

    Raises:
        InvalidConfig: There is not one weight per exit, or the examples do not fill one batch.
    """
    images = torch.from_numpy(train.array[:, 0])
    labels = torch.from_numpy(train.labels)
    num_batches = len(labels) // spec.batch_size
    if num_batches < 1:
        raise InvalidConfig(
            f"{len(labels)} training examples do not fill one batch of {spec.batch_size}"
        )
    height, width = _choose_training_size(whole, images) if spec.photographs else images.shape[2:]
    if spec.photographs:
        change = partial(_crop_randomly, size=(height, width))
    else:
        change = partial(_shift, limit=spec.max_shift_pixels)
    # `network` shares its parameters with `whole`.
    frozen, network = split_frozen(whole, images[:1, :, :height, :width])
    groups = group_parameters(network, spec.learning_rate, spec.new_layers_factor)
    optimiser = torch.optim.AdamW(groups)
    num_steps = spec.epochs * num_batches
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimiser, max_lr=[group["lr"] for group in groups], total_steps=num_steps
    )

    def prepare(batch: torch.Tensor) -> tuple[torch.Tensor, tuple[torch.Tensor, ...]]:
        changed = batch if distort is None else distort(batch)
        return changed, frozen(changed)

    set_training_mode(network)
    # Both are lazy. `order` gives the indices [batches, batch size] of each epoch, and `jobs` each
    # batch's indices and images.
    order = (
        torch.randperm(len(labels))[: num_batches * spec.batch_size].reshape(num_batches, -1)
        for _ in range(spec.epochs)
    )
    jobs = (
        (index, _mirror(change(images[index])) if spec.flip else change(images[index]))
        for indices in order
        for index in indices
    )
    for step, (index, (batch, features)) in enumerate(_prefetch(prepare, jobs), start=1):
        optimiser.zero_grad()
        loss = compute_loss(
            network,
            batch,
            labels[index],
            exit_weights,
            teacher=teacher,
            label_smoothing=spec.label_smoothing,
            features=features,
        )
        torch.autograd.backward(loss)
        optimiser.step()
        schedule.step()
        if progress is not None:
            progress(step / num_steps)
    whole.eval()


def compute_loss(
    network: Callable[..., Any],
    batch: torch.Tensor,
    labels: torch.Tensor,
    exit_weights: Sequence[float] = (),
    *,
    teacher: nn.Module | None = None,
    label_smoothing: float = 0.0,
    features: Sequence[torch.Tensor] = (),
) -> torch.Tensor:
    """The weighted sum of the exits' losses on one batch, with distillation from any teacher.

    `network` returns logits [N, num_classes], or a list with the logits of each exit. `features`
    are the outputs of frozen layers, which it takes as further arguments. Raises InvalidConfig
    unless there is one weight per exit.
    """
    output = network(batch, *features)
    losses = _compute_losses(
        [output] if isinstance(output, torch.Tensor) else output,
        batch,
        labels,
        teacher,
        label_smoothing,
    )
    return losses @ _make_weights(exit_weights, len(losses)).to(losses.device)


def set_training_mode(network: nn.Module) -> None:
    """Set training mode, except for modules that have only frozen parameters.

    Their running statistics thus do not change.
    """
    network.train()
    for module in network.modules():
        parameters = list(module.parameters())
        if parameters and not any(parameter.requires_grad for parameter in parameters):
            module.eval()


@contextmanager
def use_one_thread() -> Iterator[None]:
    """Limit torch to one thread.

    On two cores, two processes with two threads each would be five times slower.
    """
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _prefetch[T](
    prepare: Callable[[torch.Tensor], T], jobs: Iterable[tuple[torch.Tensor, torch.Tensor]]
) -> Iterator[tuple[torch.Tensor, T]]:
    """Yield (key, prepared batch) for each (key, batch).

    Another thread prepares the next batch while the caller uses the current one.
    """
    with ThreadPoolExecutor(1, initializer=torch.set_num_threads, initargs=(1,)) as helper:
        waiting: tuple[torch.Tensor, Future[T]] | None = None
        for key, batch in jobs:
            following = key, helper.submit(prepare, batch)
            if waiting is not None:
                yield waiting[0], waiting[1].result()
            waiting = following
        if waiting is not None:
            yield waiting[0], waiting[1].result()


def _choose_training_size(network: nn.Module, images: torch.Tensor) -> tuple[int, int]:
    """The height and width at which photographs [N, C, H, W] are trained.

    They are scaled by TRAINING_SIDE, unless the network needs the full size.
    """
    height, width = (round(side * TRAINING_SIDE) for side in images.shape[2:])
    try:
        with torch.no_grad():
            network.eval()(images[:1, :, :height, :width])
    except RuntimeError:
        return images.shape[2], images.shape[3]
    return height, width


def _compute_losses(
    logits: list[torch.Tensor],
    batch: torch.Tensor,
    labels: torch.Tensor,
    teacher: nn.Module | None,
    label_smoothing: float,
) -> torch.Tensor:
    """Loss of each exit, [E]."""
    losses = torch.stack(
        [
            functional.cross_entropy(branch, labels, label_smoothing=label_smoothing)
            for branch in logits
        ]
    )
    if teacher is None:
        return losses

    with torch.no_grad():
        teacher_log_p = functional.log_softmax(teacher.eval()(batch)[-1] / TEMPERATURE, dim=1)
    student_log_p = [functional.log_softmax(branch / TEMPERATURE, dim=1) for branch in logits]
    distillation = torch.stack(
        [
            functional.kl_div(branch, teacher_log_p, reduction="batchmean", log_target=True)
            for branch in student_log_p
        ]
    )
    return (1 - TEACHER_SHARE) * losses + TEACHER_SHARE * TEMPERATURE**2 * distillation


def _make_weights(exit_weights: Sequence[float], num_exits: int) -> torch.Tensor:
    if not exit_weights or num_exits == 1:
        return torch.ones(num_exits)
    weights = torch.tensor(exit_weights, dtype=torch.float32)
    if len(weights) != num_exits:
        raise InvalidConfig(f"{len(weights)} exit weights for {num_exits} exits; give one each")
    return weights


def _shift(images: torch.Tensor, limit: int) -> torch.Tensor:
    """Shift each image [N, C, H, W] by a random offset of up to `limit` pixels."""
    height, width = images.shape[2:]
    padded = functional.pad(images, (limit, limit, limit, limit))
    offsets = torch.randint(0, 2 * limit + 1, (len(images), 2)).tolist()
    return torch.stack(
        [
            image[:, y : y + height, x : x + width]
            for image, (y, x) in zip(padded, offsets, strict=True)
        ]
    )


def _mirror(images: torch.Tensor) -> torch.Tensor:
    """Mirror half of the images [N, C, H, W], chosen at random."""
    chosen = torch.rand(len(images)) < 0.5
    return torch.where(chosen[:, None, None, None], images.flip(3), images)


def _crop_randomly(images: torch.Tensor, size: Sequence[int]) -> torch.Tensor:
    """Crop a random part of each image uint8 [N, C, H, W], and resize it to `size`.

    Its brightness and contrast are changed at random too.
    """
    parts = []
    for image, (share, top, left) in zip(images, torch.rand(len(images), 3).tolist(), strict=True):
        height, width = (
            round(side * (MIN_PART + share * (1 - MIN_PART))) for side in image.shape[1:]
        )
        y = round(top * (image.shape[1] - height))
        x = round(left * (image.shape[2] - width))
        part = image[None, :, y : y + height, x : x + width].to(torch.float32)
        parts.append(functional.interpolate(part, list(size), mode="bilinear", antialias=True))

    values = torch.cat(parts)
    contrast, brightness = (
        torch.empty(len(images), 1, 1, 1).uniform_(-each, each)
        for each in (MAX_CONTRAST, MAX_BRIGHTNESS)
    )
    mean = values.mean((1, 2, 3), keepdim=True)
    return (
        (mean + (1 + contrast) * (values - mean) + brightness)
        .round()
        .clamp(0, WHITE)
        .to(images.dtype)
    )


@contextmanager
def use_seed(seed: int) -> Iterator[None]:
    """Seed torch's random generator and use one thread. Both are restored afterwards."""
    with use_one_thread(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        yield
