"""A whole site on this host, for `drlctl up` and for live comparisons.

Its controller and its nodes are the processes of any site: `drlctl serve`, and one `drlctl join`
for each machine of a scenario. They have keys, follow releases, and talk over the loopback
interface. One launcher forks them, so that their modules are imported only once.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.named_policies import allow_policy
from drlctl.agents.learned.bundle import Bundle
from drlctl.envs.live.emulated_model import ensure_emulated_models
from drlctl.envs.live.system import LiveSystem, connect_live
from drlctl.envs.live.training_job import build_job_access
from drlctl.envs.scenario import Scenario
from drlctl.operate.founding import prepare_node, prepare_site
from drlctl.operate.services import make_controller_unit, make_node_unit, start_unit
from drlctl.operate.site_launcher import start_launcher
from drlctl.releases.publishing import publish
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.config.parsing import list_named_files
from drlctl.runtime.console.output import note
from drlctl.runtime.host.launcher import Launcher
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.config import NodeConfig, make_node_configs
from drlctl.runtime.node.launch import RunningNodes, check_fits_host
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.training.access import ALLOW_VARIABLE, list_allowed_names
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.folder import NODE_NAME
from drlctl.site.machine import NodeOptions
from drlctl.site.members import edit_members

CONNECT_S = 10.0
"""Longest wait for the devices to reach the cloud.

They serve without it, and an emulated link may begin with an outage.
"""
LOOK_S = 0.05


def find_free_port() -> int:
    """A free port of the loopback interface.

    A process that starts again needs the port that its peers know.

    A connection that has just ended leaves the port in TIME_WAIT. For a minute, Linux then gives it
    only to a program that names it.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        listener.accept()[0].close()
        return int(listener.getsockname()[1])


def launch_site(
    scenario: Scenario,
    policies: Sequence[ModelPolicy] = (),
    *,
    policy_spec: str = "",
    http: str = "",
    controls: str = "",
    folder: Path | None = None,
    logs: Path | None = None,
    profile: Profile | None = None,
    launcher: Launcher | None = None,
) -> RunningNodes:
    """Start a new site whose configuration is the scenario.

    The controller is among the result's `processes`.

    Args:
        scenario: The site configuration, with the machines to start.
        policies: The trained policies to release.
        policy_spec: A heuristic, class or agent for each model without one of `policies`; empty
            for the pretrained policy.
        http: The HOST:PORT at which the first device takes requests and shows the dashboard; empty
            for none.
        controls: The URL of a Playground, for that page; empty for none.
        folder: The site's folder; None for a temporary one.
        logs: The folder of the logs; None for the site's folder.
        profile: The stage times that emulated tiers follow; None for those of this host.
        launcher: One from `start_launcher`, which is closed with the site; None for a new one.

    Raises like `publish` and `launch_nodes`.
    """
    check_fits_host(scenario.topology, scenario.num_devices)
    with contextlib.ExitStack() as undo:
        nodes = undo.enter_context(RunningNodes())
        launcher = nodes.helpers.enter_context(contextlib.closing(launcher or start_launcher()))
        folder = folder or nodes.directory
        nodes.keys = str(folder / "keys")
        prepare_site(folder, f"tcp://127.0.0.1:{find_free_port()}", f"127.0.0.1:{find_free_port()}")
        with edit_members(folder) as members:
            members.has_open_pages = True
        policy_specs = dict.fromkeys(scenario.models, identify_code(policy_spec))
        publish(
            folder,
            ensure_emulated_models(scenario, profile),
            policies,
            site_config=scenario,
            policy_specs=policy_specs,
            tell=note,
        )
        start = partial(start_unit, logs=logs or folder, launcher=launcher)
        nodes.processes["controller"] = start(make_controller_unit(folder))

        options = _allow_scenario(scenario, policy_spec)
        first_device = scenario.topology.list_names("device")[0]
        # The servers come first, so their addresses are known when a device starts.
        for planned in make_node_configs(
            NodeConfig(name="device", tier="device", topology=scenario.topology),
            scenario.num_devices,
        ):
            home = folder / f"{NODE_NAME}-{planned.name}"
            own = replace(options, listen=f"tcp://127.0.0.1:{find_free_port()}")
            if planned.tier == "device" and scenario.topology.num_edges > 1:
                own = replace(
                    own, servers=tuple(nodes.addresses[name] for name in planned.upstreams)
                )
            if planned.tier == "device" and policy_spec:
                own = replace(own, allowed_policies=(allow_policy(policy_spec),))
            if planned.name == first_device:
                home = folder / NODE_NAME
                own = replace(own, http=http, live_page=f"http://{members.http}", controls=controls)
            prepare_node(folder, planned.name, planned.tier, own, home.name)
            # An encrypted download takes seconds of CPU time.
            shutil.copytree(folder / "files", home / "files")
            process = start(make_node_unit(home)._replace(name=planned.name))
            nodes.add(planned, process, planned.upstream)
        _wait_for_links(nodes)
        undo.pop_all()
    return nodes


def launch_live_site(
    scenario: Scenario, bundle: Bundle, profile: Profile, split: str
) -> LiveSystem:
    """Like `launch_live`, on a new site that has released the bundle.

    The bundle keeps the objective and factors of its training.
    """
    trained = replace(
        scenario,
        objective=bundle.manifest.cost_model.objective,
        queue_factors=None,
        fleet_factors=None,
        load_factors=None,
    )
    nodes = launch_site(trained, [ModelPolicy(bundle)], profile=profile)
    edge = nodes.directory / f"{NODE_NAME}-{scenario.topology.list_names('edge')[0]}"

    # Only a node may send the background load.
    return connect_live(scenario, nodes, profile, split, keys=str(edge / "keys"))


def _allow_scenario(scenario: Scenario, policy_spec: str) -> NodeOptions:
    """Allow the nodes to use the scenario's code, data and traces.

    The user who named them operates all machines of this site.
    """
    os.environ[ALLOW_VARIABLE] = ",".join(list_allowed_names(list_named_files(scenario.topology)))
    access = build_job_access(scenario)
    options = NodeOptions(http="", networks=access.networks, data=access.data)
    if policy_spec or access.networks:
        options = replace(options, code_dir=str(Path.cwd()))
    return options


def _wait_for_links(nodes: RunningNodes) -> None:
    """Wait until the device that started last reaches the cloud, for at most CONNECT_S."""
    until_s = time.monotonic() + CONNECT_S
    *_, address = nodes.addresses.values()
    with Context() as context, Session(context, address) as device:
        while len(device.status().telemetry) < len(TIERS):
            if time.monotonic() > until_s:
                note(
                    f"after {CONNECT_S:g} s, the device does not yet reach the cloud; it serves"
                    " without it"
                )
                return
            time.sleep(LOOK_S)
