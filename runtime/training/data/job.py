"""Load the data set of a training job and partition it among clients.

Every node reads its own disk and computes the same partition. Each client uses only its part, also if all nodes run on one host.
With the partition `own`, a client's disk has only its part.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import DataSpec, ModelFacts
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.training.data.labelled import read_labelled
from drlctl.runtime.training.data.partition import Partition, by_subject, dirichlet, iid
from drlctl.runtime.training.data.selection import choose_classes, class_numbers, draw_root_part, limit_clients
from drlctl.runtime.training.data.sensors import CLASSES as ACTIVITIES
from drlctl.runtime.training.data.sensors import load_sensors

SENSORS = "sensors:"
"""Prefix of the path of a phone-sensor archive."""
TEST_SHARE = 0.2
"""Share of each person's windows used for the test split: the last ones, because windows overlap and a random split would leak."""


class JobData(msgspec.Struct, frozen=True, kw_only=True):
    """The training examples with their partition, and the test split."""

    classes: tuple[str, ...]
    train: Examples
    """The clients' examples."""
    own: Examples
    """The server's examples."""
    test: Examples
    """Of a client's own data, the examples that it holds back."""
    partition: Partition
    """Empty for a client's own data."""

    def part(self, client: int) -> Examples:
        """One client's examples. Raises InvalidConfig for an unknown client."""
        if not self.partition:
            return self.train
        if not 0 <= client < len(self.partition):
            raise InvalidConfig(f"client {client} does not exist; the data are divided among clients 0..{len(self.partition) - 1}")
        return _choose(self.train, self.partition[client])


class _Source(msgspec.Struct, frozen=True, kw_only=True):
    classes: tuple[str, ...]
    train: Examples
    subjects: np.ndarray | None
    """int64 [N], the person that each example of `train` comes from; None if unknown."""
    test: Examples


def load_job_data(spec: DataSpec, facts: ModelFacts | None = None) -> JobData:
    """Load, select and partition. `facts`: of the job's model, whose preprocessing the examples get.

    Raises InvalidDataset for unreadable data, InvalidConfig for an impossible partition, and for a private folder without named classes.
    """
    if spec.is_own:
        train, held_back = read_labelled(spec, facts)
        return JobData(classes=spec.classes, train=train, own=train.rows(slice(0)), test=held_back, partition=())
    if spec.private and not spec.classes and Path(spec.source).is_dir():
        raise InvalidConfig(
            f"{spec.source} is private, so other clients may have other subfolders and would number the classes differently. Name the"
            " classes in fit.data.classes; `drlctl fit --model NAME` does that, and trains on all of each client's own data"
        )
    source = _with_classes(_load(spec), spec.classes) if facts is None else _for_model(spec, facts)
    rng = np.random.default_rng([spec.seed, 1])
    own = draw_root_part(len(source.train.labels), spec.root_fraction, rng)
    train = _choose(source.train, ~own)
    partition = _divide(train.labels, source.subjects[~own] if source.subjects is not None else None, spec)
    if spec.examples_per_client:
        partition = limit_clients(partition, spec.examples_per_client, rng)
    return JobData(classes=source.classes, train=train, own=_choose(source.train, own), test=source.test, partition=partition)


def _load(spec: DataSpec) -> _Source:
    if spec.source.startswith(SENSORS):
        return _sensors(spec)
    _check_no_subjects(spec)
    dataset = load_dataset(spec.source)
    return _Source(classes=dataset.classes, train=dataset.splits["train"], subjects=None, test=dataset.splits["test"])


def _for_model(spec: DataSpec, facts: ModelFacts) -> _Source:
    _check_no_subjects(spec)
    train, test = read_labelled(spec, facts)
    if not len(test.labels):
        raise InvalidConfig(f"{spec.source} has {len(train.labels)} examples, and none is held back; add some, or raise data.held_back")
    return _Source(classes=spec.classes, train=train, subjects=None, test=test)


def _check_no_subjects(spec: DataSpec) -> None:
    if spec.partition == "subject" or spec.subjects:
        raise InvalidConfig(
            f"only phone-sensor archives have subjects; use partition iid or dirichlet for {spec.source!r}, and no subjects"
        )


def _sensors(spec: DataSpec) -> _Source:
    sensors = load_sensors(spec.source.removeprefix(SENSORS))
    missing = set(spec.subjects) - set(sensors.subjects.tolist())
    if missing:
        raise InvalidConfig(f"the archive has no subject {min(missing)}; use some of {np.unique(sensors.subjects).tolist()}")
    held_out = np.zeros(len(sensors.subjects), dtype=bool)
    for subject in np.unique(sensors.subjects):
        own = np.flatnonzero(sensors.subjects == subject)
        held_out[own[round((1 - TEST_SHARE) * len(own)) :]] = True
    wanted = np.isin(sensors.subjects, spec.subjects) if spec.subjects else np.ones_like(held_out)
    windows = Examples(images=sensors.examples.array[:, None], labels=sensors.examples.labels)  # one single-channel image each
    train, test = (_choose(windows, chosen & wanted) for chosen in (~held_out, held_out))
    return _Source(classes=ACTIVITIES, train=train, subjects=sensors.subjects[~held_out & wanted], test=test)


def _with_classes(source: _Source, classes: tuple[str, ...]) -> _Source:
    """Only the examples of these classes; all if `classes` is empty."""
    if not classes:
        return source
    numbers = class_numbers(source.classes, classes)
    train, chosen = choose_classes(source.train, numbers)
    test, _ = choose_classes(source.test, numbers)
    if not len(train.labels) or not len(test.labels):
        raise InvalidConfig(
            f"classes {', '.join(classes)} need examples to train and to test on, got {len(train.labels)} and {len(test.labels)}"
        )
    subjects = source.subjects[chosen] if source.subjects is not None else None
    return _Source(classes=classes, train=train, subjects=subjects, test=test)


def _choose(examples: Examples, chosen: np.ndarray) -> Examples:
    return Examples(images=examples.images[chosen], labels=examples.labels[chosen])


def _divide(labels: np.ndarray, subjects: np.ndarray | None, spec: DataSpec) -> Partition:
    if spec.partition == "subject":
        assert subjects is not None, "sources without subjects were refused"
        return by_subject(labels, subjects)
    rng = np.random.default_rng(spec.seed)
    if spec.partition == "iid":
        return iid(labels, spec.num_clients, rng)
    return dirichlet(labels, spec.num_clients, spec.alpha, rng)
