"""Export a trained job as a model that nodes can serve. Needs the `train` extra.

The result is a model directory (runtime/models/building/builder.py) with one variant.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
import onnxruntime
from safetensors.torch import save as save_state

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import FitJob, TensorSpec
from drlctl.runtime.models.added.fitted_spec import fitted_spec
from drlctl.runtime.models.building.from_torch import build
from drlctl.runtime.models.building.measure import write_manifest
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.networks.factories import taken_arguments
from drlctl.runtime.models.networks.state_dicts import find_state
from drlctl.runtime.models.spec.zoo import FitSpec, ModelSpec
from drlctl.runtime.progress import Progress
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.data.job import SENSORS

SERVED_VARIANT = "fp32"
ERRORS_ONLY = 3
"""Log level. ONNX Runtime would also warn about every unused constant in a segment of a graph."""


def check_servable(job: FitJob) -> None:
    """Raise InvalidConfig for a job whose network cannot be served."""
    if job.data.source.startswith(SENSORS):
        raise InvalidConfig(f"nodes serve only image networks, got data {job.data.source!r}; use digits or a folder of pictures")
    if job.data.classes:
        raise InvalidConfig(f"nodes serve only networks of all classes, got {', '.join(job.data.classes)}; leave data.classes out")


def with_fitting_network(job: FitJob) -> FitJob:
    """The job with `channels` and `num_classes` of its data set in the network's arguments, unless they are set or the factory lacks them.

    Raises InvalidConfig as `check_servable`, InvalidDataset for the data, InvalidModel for the factory.
    """
    check_servable(job)
    dataset = load_dataset(job.data.source)
    offered = {"channels": dataset.splits["train"].images.shape[2], "num_classes": len(dataset.classes)}
    arguments = taken_arguments(job.network.factory, offered) | job.network.arguments
    return msgspec.structs.replace(job, network=msgspec.structs.replace(job.network, arguments=arguments))


def job_spec(job: FitJob, name: str) -> ModelSpec:
    """Specification of the served model. Raises InvalidConfig as `check_servable`, and the errors of `load_dataset`."""
    check_servable(job)
    source = job.data.source if job.data.source in BUILT_IN else str(Path(job.data.source).resolve())
    images = load_dataset(job.data.source).splits["train"].images
    return ModelSpec(
        name=name,
        factory=job.network.factory,
        arguments=job.network.arguments,
        input=TensorSpec(shape=images.shape[1:], dtype="uint8"),
        variants=(SERVED_VARIANT,),
        dataset=source,
        fit=FitSpec(epochs=1),
    )


def export_job(job: FitJob, weights: np.ndarray, name: str, directory: Path, progress: Progress) -> None:
    """Write the model `name` to a new directory: the job's network with weights float32 [P].

    Raises InvalidTensor for weights of another network, InvalidConfig and InvalidModel for a network that cannot be served, OSError.
    """
    onnxruntime.set_default_logger_severity(ERRORS_ONLY)
    trained = directory.with_name(f"{directory.name}.safetensors")
    write_state(job, weights, trained)
    directory.mkdir()
    build(fitted_spec(job_spec(job, name), trained, load_dataset(job.data.source).classes), directory, trained, progress)


def write_state(job: FitJob, weights: np.ndarray, path: Path) -> None:
    """Write the state dict of the job's network with weights float32 [P], as safetensors.  Raises InvalidTensor and OSError."""
    network = make_job_network(job)
    flat.from_vector(network, weights)
    write_atomically(path, save_state(find_state(network.state_dict(), path)))


def share_references(directories: Sequence[Path]) -> None:
    """Copy the first model's reference times to the others. Their graphs are equal, and emulated tiers are throttled by these times."""
    first, *others = (load_manifest(directory) for directory in directories)
    times = first.variants[SERVED_VARIANT]
    for directory, manifest in zip(directories[1:], others, strict=True):
        info = msgspec.structs.replace(
            manifest.variants[SERVED_VARIANT], stage_reference_s=times.stage_reference_s, head_reference_s=times.head_reference_s
        )
        write_manifest(msgspec.structs.replace(manifest, variants={SERVED_VARIANT: info}), directory)
