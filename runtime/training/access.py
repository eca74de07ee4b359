"""Permissions of training jobs on a node: networks, data sets and a folder for their state.

Jobs arrive over the network, so a node imports and opens only what its operator has allowed. A job
names its network, data and folder. `TrainingAccess.resolve` checks these names, and puts this
node's paths in their place. In a job on the clients' own data (`is_own`), each client has its own
examples. In other jobs, all nodes read one data set and divide it.

`check_files` and `list_allowed_names` are a separate check: they limit the files that a
configuration file, such as a scenario, may name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.factories import find_allowed_code
from drlctl.runtime.config.parsing import FilePath, NameOrPath, list_named_files
from drlctl.runtime.errors import InvalidConfig, NotAllowed
from drlctl.runtime.host.advice import quote
from drlctl.runtime.messages import DataSpec, FitJob, NetworkSpec, Role
from drlctl.runtime.models.networks import NETWORKS
from drlctl.runtime.storage.files import resolve_below
from drlctl.runtime.training.data.allowed import DATASET, AllowedDataset

LIBRARIES = {
    f"drlctl.runtime.models.added.hub_architectures:{name}": name
    for name in ("timm", "transformers")
}
"""Factory of the networks of a library -> the name by which an operator allows it."""
TRAIN_ON = re.compile(r"cpu(:[1-9]\d{0,3})?|cuda(:\d{1,2})?|mps|")


class TrainingAccess(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a node's operator allows training jobs, beyond the built-in networks and data sets."""

    networks: tuple[str, ...] = ()
    """Full names `package.module:factory`, or `timm` or `transformers` for their networks.

    Jobs choose the arguments, so list no factory
    that opens files named in its arguments.
    """
    strategies: tuple[str, ...] = ()
    """The custom strategies that this node may run as a job's server.

    Each is `module:Class` or `FILE.py:Class`.
    """
    data: dict[str, NameOrPath] = {}
    """Name -> path of a data set.

    `dataset:package.module:factory` is a callable that returns a torch Dataset.
    """
    own_data: tuple[str, ...] = ()
    """The names in `data` that serve only jobs on the clients' own data.

    Such jobs send neither examples nor activations.
    """
    state_dir: FilePath = ""
    """The folder below which jobs save their state.

    If it is empty, jobs that save state are refused, but those on the clients' own data run without
    saving it.
    """
    private: bool = False
    """Whether the node's examples must stay on it, whatever a job says about its data."""
    train_on: str = ""
    """`cpu`, `cpu:CORES`, `cuda`, `cuda:NUMBER` or `mps`.

    Empty: for its own data a CUDA GPU or else all cores, for other jobs one core.
    """

    def __post_init__(self) -> None:
        if TRAIN_ON.fullmatch(self.train_on) is None:
            raise InvalidConfig(
                f"a node trains on cpu, cpu:CORES, cuda, cuda:NUMBER or mps, got {self.train_on!r}"
            )

    def resolve(self, job: FitJob, role: Role = "client", *, is_private: bool = False) -> FitJob:
        """The job with this node's paths in place of the names in it. Imports nothing.

        Raises NotAllowed for the first name that the operator has not allowed, and for a job that
        would copy private examples.
        `is_private`: treat them as private even without `private`.
        """
        if job.has_strategy and role == "root":
            job = replace(job, aggregator=self._resolve_strategy(job.aggregator))
        if job.data.is_own:
            return self._resolve_own(job, role)
        if (self.private or is_private) and job.architecture == "centralised":
            raise NotAllowed(
                "`centralised` copies examples to the server, and this node's scenario has"
                " fit.data.private: use `federated`"
            )

        self._check_network(job.network)
        return replace(
            job,
            data=self._resolve_data(job.data),
            folder=self._resolve_state(job.folder) if job.folder else "",
        )

    def _resolve_own(self, job: FitJob, role: Role) -> FitJob:
        """Resolve a job on the clients' own data. Only clients have data and build the network."""
        saved = replace(
            job, folder=self._resolve_state(job.folder) if job.folder and self.state_dir else ""
        )
        if role != "client":
            return saved
        if job.data.source not in self.data:
            raise NotAllowed(
                f"this node has no data set named {job.data.source!r}: its operator adds it with"
                f" --data {job.data.source}=PATH of `drlctl join`"
            )

        self._check_network(job.network)
        path = self.data[job.data.source]
        source = AllowedDataset(path) if path.startswith(DATASET) else path
        return replace(saved, data=replace(job.data, source=source))

    def _resolve_strategy(self, name: str) -> str:
        if (target := find_allowed_code(name, self.strategies)) is None:
            raise NotAllowed(
                f"the strategy {name} is not allowed here, or its file differs: name it with"
                " `drlctl fit --strategy STRATEGY`; on a site, also copy it to this machine, and"
                " give `drlctl init` or `drlctl join` its name with --allow-policy"
            )
        return target

    def _check_network(self, spec: NetworkSpec) -> None:
        name = LIBRARIES.get(spec.factory, spec.factory)
        if (
            spec.factory not in NETWORKS
            and name not in self.networks
            and spec.factory not in self.networks
        ):
            raise NotAllowed(
                f"this node may not build the network {name!r}: its operator allows it with"
                f" --allow-network {name} of `drlctl join`; `drlctl up` allows the one in its"
                " scenario's [fit]"
            )

    def _resolve_data(self, spec: DataSpec) -> DataSpec:
        # A node without training jobs does not need this module.
        from drlctl.runtime.models.datasets.built_in import BUILT_IN

        if spec.source in BUILT_IN:
            return spec
        if spec.source in self.own_data:
            raise NotAllowed(
                f"the examples of {spec.source!r} stay on this node: train on them with `drlctl fit"
                " NAME`"
            )
        if spec.source not in self.data:
            raise NotAllowed(
                f"this node has no data set named {spec.source!r}: `drlctl up` adds the one in its"
                " scenario's [fit]"
            )
        return replace(spec, source=self.data[spec.source])

    def _resolve_state(self, name: str) -> str:
        """The path of a name below `state_dir`, after symbolic links."""
        if self.state_dir and (path := resolve_below(Path(self.state_dir), name)) is not None:
            return str(path)
        raise NotAllowed(
            f"jobs may not use {name!r} as a folder on this node: give a relative name without"
            " `..`, which is looked up below the node's folder for jobs, if it has one"
        )


ALLOW_VARIABLE = "DRLCTL_ALLOW"
"""The environment variable with the paths that configuration files from elsewhere may use.

The paths are separated by commas. `drlctl --allow` adds to them.
"""


def list_allowed_names(more: Iterable[str] = ()) -> tuple[str, ...]:
    """The names in ALLOW_VARIABLE, and `more`: files and folders."""
    return tuple(name for name in (*os.environ.get(ALLOW_VARIABLE, "").split(","), *more) if name)


def check_files(config: msgspec.Struct, allowed: Collection[str], origin: Path) -> None:
    """Raise NotAllowed if a configuration uses files outside its folder that are not `allowed`.

    `origin` is the configuration's file.
    """
    for name in list_named_files(config):
        check_file(name, allowed, origin)


def check_file(name: str, allowed: Collection[str], origin: Path) -> None:
    """Raise NotAllowed if the file `origin` names one outside its folder that is not `allowed`."""
    path = Path(name)
    located = (origin.parent / path).resolve()
    if not any(
        located.is_relative_to(Path(folder).resolve()) for folder in (str(origin.parent), *allowed)
    ):
        raise NotAllowed(
            f"{origin} uses {name!r}, which is outside its folder: if you trust it, repeat the"
            f" command with --allow {quote(path)} directly after the word drlctl"
        )


def make_access(jobs: Iterable[FitJob], state_dir: str | Path = "") -> TrainingAccess:
    """The permissions that these jobs need and no others, for nodes started to run them.

    The name of each path is the path itself.
    """
    networks = set()
    paths = set()
    for job in jobs:
        networks.add(job.network.factory)
        paths.add(job.data.source)
    return TrainingAccess(
        networks=tuple(sorted(networks - NETWORKS)),
        data={path: path for path in sorted(paths) if not path.startswith(DATASET)},
        state_dir=str(state_dir),
    )
