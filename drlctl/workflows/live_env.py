"""The entry point of `drlctl/OffloadLive-v0`, which starts the nodes of a scenario or attaches to a site."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from drlctl.envs.cost.catalogue import build_catalogue_costs
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.cost.speeds import fit_to_speeds, read_reported_speeds
from drlctl.envs.live.system import launch_live
from drlctl.envs.make import AnyProfile, AnyScenario, resolve
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.pairing import Pair
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.site.devices import SiteDevice, ask_status
from drlctl.site.folder import find_site_dir
from drlctl.workflows.training.measured_site import fit_site_world


def make_live(
    scenario: AnyScenario | None = None,
    profile: AnyProfile = None,
    *,
    site: str | Path | bool = False,
    model: str = "",
    device: str = "",
    waits: bool = True,
    split: str = "test",
    **options: Any,
) -> OffloadEnv:
    """Make `drlctl/OffloadLive-v0`, an environment on real nodes.  Without `site` it starts their processes, and `close` stops them.

    `site`: the folder of a running site on this host, or True for the default one.  The environment is then one more client of `device`,
    and replays that device's recorded arrivals for `model`.  The default of both is the first.  Actions are the released policy's choices.
    `waits`: if the agent is too late for the device, the workload waits for it, and `info["waited_s"]` says how long.  With False,
    requests keep arriving, and the device's fallback decides them.
    The observations contain predictions that are computed from the profile.  Other arguments and errors as for `make_sim`.  With `site`
    it raises InvalidInput for a model or device that cannot be used.
    """
    if not site:
        if model or device:
            raise InvalidInput("`model` and `device` choose among those of a site; give `site` too, or leave them out")
        scenario, profile = resolve(scenario or "congested", profile)
        cost_model = build_catalogue_costs(scenario, profile, "validation")
        return OffloadEnv(launch_live(scenario, profile=profile, split=split, waits=waits), cost_model, **options)
    if scenario or profile or split != "test":
        raise InvalidInput("a site has its own description and measurements; leave out `scenario`, `profile` and `split`")
    measured = fit_site_world(find_site_dir() if site is True else Path(site), model, only_connected=True)
    names = [one.name for one in measured.devices]
    if device and device not in names:
        raise InvalidInput(describe_unknown_name("connected device with requests", device, names))
    index = names.index(device) if device else 0
    # The environment sends the model's examples, and not an application's inputs.  `live_profile` is the site's profile for those.
    world = Pair(measured.pair.scenario, measured.live_profile)
    decisions = measured.keep_allowed(measured.policy.bundle)  # those within the site's limits on privacy and lossy choices
    speeds = read_reported_speeds(ask_status(measured.folder, names[index]).telemetry, world.profile.model_version)
    cost_model = fit_to_speeds(build_cost_model(world.profile, world.scenario, decisions), speeds)
    system = SiteDevice(measured.folder, names[index], world, measured.model_dir, decisions, index=index, waits=waits)
    return OffloadEnv(system, cost_model, **options)
