"""A scenario's nodes on this host, published so that other commands find them."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.live.training_job import LiveJob, live_job
from drlctl.envs.scenario import Scenario
from drlctl.runtime.messages import TauSpec, Tier
from drlctl.runtime.models.build import ensure_models
from drlctl.runtime.models.difficulty import ensure_difficulty
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.progress import Progress
from drlctl.runtime.topology import Topology
from drlctl.runtime.training.access import TrainingAccess, access_for
from drlctl.runtime.transport.sockets import find_keys
from drlctl.serving.fallback import save_cost_model
from drlctl.system.state import RunningState, check_unpublished, own_start_s, remove_state, write_state

NODE_ENTRY = "drlctl.serving.node"
"""The module that runs a node with a fallback policy."""


def without_emulation(topology: Topology) -> Topology:
    """The same tiers and links, none of them slowed down or delayed."""
    real = {tier: msgspec.structs.replace(topology.tier(tier), slowdown=1.0, full_model_s=None) for tier in ("device", "edge", "cloud")}
    links = {link: msgspec.structs.replace(getattr(topology, link), emulated=False) for link in ("uplink", "wan", "neighbour")}
    return msgspec.structs.replace(topology, **real, **links)


def node_config(
    scenario: Scenario,
    tier: Tier,
    *,
    model_dirs: tuple[Path, ...] = (),
    models: tuple[str, ...] = (),
    preload: bool | None = None,
    emulate: bool = False,
    providers: tuple[str, ...] = (),
    listen: str = "tcp://127.0.0.1:*",
    upstream: str = "",
    other_edges: tuple[str, ...] = (),
    discover: bool = False,
    announce: bool = False,
    neighbours: tuple[str, ...] = (),
    controller: str = "",
    cost_model: Path | None = None,
    name: str = "",
    training: TrainingAccess | None = None,
    keys: Path | None = None,
    insecure: bool = False,
    grace_s: float = 4.0,
) -> NodeConfig:
    """The configuration of one node of the scenario.

    `providers` replace the execution providers in the scenario.  `keys`: by default those of `find_keys`.

    Its models are in `model_dirs`, and `models` are fetched from upstream; without both, the scenario's models are used, and built if
    needed.  Raises InvalidConfig for settings that contradict each other, before a model is built.
    """
    topology = scenario.topology if emulate else without_emulation(scenario.topology)
    if providers:
        own = msgspec.structs.replace(topology.tier(tier), providers=providers)
        topology = msgspec.structs.replace(topology, **{tier: own})
    config = NodeConfig(
        name=name or tier,
        tier=tier,
        models=models,
        preload=preload,
        listen=listen,
        upstream=upstream,
        other_edges=other_edges,
        discover=discover,
        announce=announce,
        neighbours=neighbours,
        controller=controller,
        cost_model=str(cost_model or ""),
        max_similarity=scenario.workload.max_similarity,
        topology=topology,
        training=msgspec.structs.replace(training or TrainingAccess(), private=scenario.fit.data.private),
        keys=str(find_keys(keys, insecure, listen) or ""),
        insecure=insecure,
        grace_s=grace_s,
    )
    folders = model_dirs if model_dirs or models else ensure_models(scenario.models)
    if scenario.topology.tier(tier).difficulty and folders:
        ensure_difficulty(folders[0])
    return msgspec.structs.replace(config, model_dirs=tuple(map(str, folders)))


@contextlib.contextmanager
def cost_model_file(profile: Profile, scenario: Scenario) -> Iterator[Path]:
    """A temporary file with the cost model of all valid decisions, for a node."""
    with tempfile.TemporaryDirectory(prefix="drlctl-") as folder:
        path = Path(folder) / "cost-model.json"
        save_cost_model(build_cost_model(profile, scenario), path)
        yield path


class PublishedSystem(NamedTuple):
    """A scenario's nodes and their published state."""

    nodes: RunningNodes
    state: RunningState
    job: LiveJob | None
    """The training job beside the requests, if any."""


@contextlib.contextmanager
def published_system(
    scenario: Scenario,
    path: Path,
    progress: Progress,
    *,
    cost_model: Path | None = None,
    controller: str = "",
    tau: TauSpec | None = None,
    logs: Path | None = None,
) -> Iterator[PublishedSystem]:
    """Run the scenario's nodes and publish them in the state file `path` while the `with` block runs.

    The device's fallback is the queue price if there is a cost model (file or bundle), and otherwise runs everything on the device.
    The scenario's job, if any, trains on the nodes, with tau by the rule `tau`; None: the first tau is the job's, and
    the controller decides the others.
    `logs`: folder for the nodes' logs; None: temporary files.
    Raises InvalidConfig if another system is published there, SystemFailure if a node does not start.
    """
    check_unpublished(path)
    model_dirs = ensure_models(scenario.models, progress)
    with contextlib.ExitStack() as stack:
        nodes = stack.enter_context(
            launch_nodes(
                scenario.topology,
                *model_dirs,
                entry=NODE_ENTRY,
                controller=controller,
                cost_model=str(cost_model or ""),
                max_similarity=scenario.workload.max_similarity,
                num_devices=scenario.num_devices,
                training=msgspec.structs.replace(access_for([scenario.fit]), private=scenario.fit.data.private),
                logs=logs,
            )
        )
        if (job := live_job(scenario, nodes)) is not None:
            progress("nodes load torch and data for the job beside the requests", 0.0)
            stack.enter_context(job).begin(0, tau)
        state = RunningState(
            scenario=scenario.name,
            model=scenario.model,
            model_dirs=tuple(map(str, model_dirs)),
            pid=os.getpid(),
            started_at_s=own_start_s(),
            addresses=dict(nodes.addresses),
            controller=controller,
            deadline_s=scenario.workload.deadline_s,
        )
        write_state(state, path)
        stack.callback(remove_state, path, os.getpid())
        yield PublishedSystem(nodes, state, job)
