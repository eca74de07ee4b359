"""A scenario's nodes on this host, published so that other commands find them."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from drlctl.envs.cost.model import CostModel
from drlctl.envs.live.training_job import LiveJob, job_access, live_job
from drlctl.envs.scenario import Scenario
from drlctl.runtime.files import write_json
from drlctl.runtime.messages import TauSpec
from drlctl.runtime.models.build import ensure_models
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.progress import Progress
from drlctl.runtime.topology import without_emulation
from drlctl.system.state import RunningState, check_unpublished, remove_state, start_s, write_state

NODE_ENTRY = "drlctl.serving.node"
"""The module that runs a node with a fallback policy."""


def in_scenario(
    node: NodeConfig, scenario: Scenario, *, emulate: bool = False, providers: tuple[str, ...] = (), released: bool = False
) -> NodeConfig:
    """A node's configuration with the scenario's topology, and its limits for privacy and losses.

    A node without models of its own gets those of the scenario, which are built if needed; with `released`, those of its controller.
    `providers` replace the execution providers of the node's tier.
    """
    topology = scenario.topology if emulate else without_emulation(scenario.topology)
    if providers:
        own = msgspec.structs.replace(topology.tier(node.tier), providers=providers)
        topology = msgspec.structs.replace(topology, **{node.tier: own})
    folders = node.model_dirs if node.model_dirs or released else tuple(map(str, ensure_models(scenario.models)))
    return msgspec.structs.replace(
        node,
        model_dirs=folders,
        max_similarity=scenario.workload.max_similarity,
        allowance=scenario.workload.allowance,
        topology=topology,
        training=msgspec.structs.replace(node.training, private=scenario.fit.data.private),
    )


@contextlib.contextmanager
def cost_model_file(cost_model: CostModel) -> Iterator[Path]:
    """A temporary file with the cost model, for nodes and the controller."""
    with tempfile.TemporaryDirectory(prefix="drlctl-") as folder:
        path = Path(folder) / "cost-model.json"
        write_json(path, cost_model)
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
    released: bool = False,
) -> Iterator[PublishedSystem]:
    """Run the scenario's nodes and publish them in the state file `path` while the `with` block runs.

    The device's fallback is the queue price if there is a cost model (file or bundle), and otherwise runs everything on the device.
    The scenario's job, if any, trains on the nodes, with tau by the rule `tau`; None: the first tau is the job's, and
    the controller decides the others.
    `logs`: folder for the nodes' logs; None: temporary files.  `released` as in `launch_nodes`.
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
                allowance=scenario.workload.allowance,
                num_devices=scenario.num_devices,
                training=msgspec.structs.replace(job_access(scenario), private=scenario.fit.data.private),
                logs=logs,
                released=released,
            )
        )
        if (job := live_job(scenario, nodes)) is not None:
            progress("nodes load torch and data for the job beside the requests", 0.0)
            stack.enter_context(job).begin(0, tau)
        device = scenario.topology.names("device")[0]
        state = RunningState(
            scenario=scenario.name,
            model=scenario.model,
            pid=os.getpid(),
            started_at_s=start_s(os.getpid()),
            addresses=dict(nodes.addresses),
            chain=(device, nodes.upstreams[device], "cloud"),
            controller=controller,
            deadline_s=scenario.workload.deadline_s,
        )
        write_state(state, path)
        stack.callback(remove_state, path, os.getpid())
        yield PublishedSystem(nodes, state, job)
