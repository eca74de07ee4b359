"""`drlctl profile --address` as functions: measure nodes that run already, and write a scenario for them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import tomli_w

from drlctl.envs.live.remote import RemoteNodes, on_running_nodes
from drlctl.envs.scenario import Scenario, read_scenario
from drlctl.envs.simulation.calibration import Agreement, Residuals, calibrate, calibration_scenario, check_calibration
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.files import write_atomically
from drlctl.runtime.host.keep_awake import kept_awake
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.profiling.requests import RequestSender, with_real_times
from drlctl.runtime.progress import Progress, between
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.workflows.profiles.profiling import measure_stages, variant_memory, with_inspections, with_memory


def profile_remote(scenario: Scenario, nodes: RemoteNodes, progress: Progress) -> tuple[Profile, Residuals, list[Agreement]]:
    """Measure the model and the links, calibrate the simulator, and check it on other requests.  `scenario` is from `on_running_nodes`.

    Raises PeerLost or SystemFailure if a node fails meanwhile.
    """
    replace = msgspec.structs.replace
    model_dir = ensure_model(scenario.model)
    loaded = variant_memory(model_dir, progress)
    with kept_awake(scenario.evaluation.keep_awake) as awake:
        profile = measure_stages(scenario, nodes.addresses, between(progress, 0.0, 0.8), insecure=nodes.insecure)
        with Context(insecure=nodes.insecure) as context, Session(context, nodes.addresses["device"]) as device:
            profile = with_real_times(profile, RequestSender(device, load_sample(model_dir, "test")), progress)
        full = profile.variants[profile.full_variant]
        machines = {tier: replace(machine, full_model_s=full.whole_s(tier)) for tier, machine in profile.machines.items()}
        profile = replace(profile, machines=machines, real_links=("uplink", "wan"), of_running_nodes=True, kept_awake=awake)
        profile = with_inspections(with_memory(profile, loaded), scenario)
        with nodes.system(calibration_scenario(scenario, profile), profile) as live:
            progress("calibrating the simulator on real requests", 0.9)
            profile, residuals = calibrate(profile, scenario, live)
            progress("comparing the simulator with other requests", 0.95)
            return profile, residuals, check_calibration(profile, scenario, live)


def scenario_for_nodes(given: Scenario, source: Path, out: Path | None) -> tuple[Scenario, Path]:
    """The scenario for running nodes, which names its profile, and the scenario's file.

    `source`: file or name of `given`.  `out`: file of the profile; default: the one that `given` names, or NAME-real.json beside `source`.
    Raises InvalidInput if another scenario is in the way.
    """
    if given.profile and out is None:
        return on_running_nodes(given), source
    profile = out or source.with_name(f"{source.stem}-real.json")
    path = profile.with_suffix(".toml")
    if path == profile:
        raise InvalidInput(
            f"--out is the file of the profile, got {out}; give {profile.with_suffix('.json')}, and the scenario goes beside it"
        )
    description = f"The requests of {given.name} on running nodes"
    scenario = msgspec.structs.replace(on_running_nodes(given), name=path.stem, description=description, profile=str(profile.absolute()))
    if path.exists() and read_scenario(path) != scenario:
        raise InvalidInput(f"{path} exists with other settings; remove it, or choose another name with --out NAME.json")
    return scenario, path


def save_scenario(scenario: Scenario, path: Path) -> None:
    """Write the settings that are not the defaults.  The scenario's profile must be in the same folder.  Raises OSError."""
    tables = _settings(msgspec.structs.replace(scenario, profile=Path(scenario.profile).name))
    text = tomli_w.dumps({"name": scenario.name, "model": scenario.model, **tables})
    write_atomically(path, f"# Written by `drlctl profile --address`. Speeds and links are in the profile.\n{text}".encode())


def _settings(value: Any) -> Any:
    """Plain data without the fields that have their default."""
    if isinstance(value, tuple):
        return [_settings(item) for item in value]
    if not isinstance(value, msgspec.Struct):
        return value
    fields = [field for field in msgspec.structs.fields(value) if getattr(value, field.name) != field.default]
    config = value.__struct_config__
    tag = {config.tag_field: config.tag} if config.tag_field else {}
    return tag | {field.encode_name: _settings(getattr(value, field.name)) for field in fields}
