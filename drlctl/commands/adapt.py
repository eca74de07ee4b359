"""`drlctl adapt`."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import JsonOption, ProfileOption, ScenarioOrSiteArgument, SetOption, TimestepsOption
from drlctl.console.completion import complete_bundle
from drlctl.console.output import ProgressLine, note, print_line, print_text

if TYPE_CHECKING:
    from drlctl.serving.controller.recorder import Recorded
    from drlctl.workflows.training.adapting import Learner, SiteLearner

PERIOD_S = 2.0
"""Time between two looks at the recorded requests."""


def command(
    scenario: ScenarioOrSiteArgument = "",
    site: Annotated[
        bool, typer.Option("--site", help="Learn for a site, on its controller's host; it needs no scenario, --bundle or --learning.")
    ] = False,
    bundle: Annotated[
        Path | None,
        typer.Option(help="The policy with which the controller was started [default: none].", autocompletion=complete_bundle),
    ] = None,
    learning: Annotated[Path | None, typer.Option(help="The folder that the controller has as --learning [default: none].")] = None,
    settings: SetOption = None,
    profile: ProfileOption = None,
    keys: Annotated[
        Path | None,
        typer.Option(help="Folder of the learner's own key, which signs its policies [default: the site's key, else this user's]."),
    ] = None,
    requests: Annotated[int, typer.Option(min=20, help="Number of recent requests from which an update learns.")] = 500,
    every: Annotated[float, typer.Option(min=1.0, help="Seconds between two updates while there is no drift.")] = 3600.0,
    n_timesteps: TimestepsOption = None,
    once: Annotated[bool, typer.Option("--once", help="Make one update now, and stop.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Adapt a running controller's policy to drift.

    When drift lasts, the learner fits the simulator to the recorded requests, trains the policy further, and offers it.  The controller
    tests it in the shadow and on real requests, and keeps it unless it costs more.  The learner has the lowest priority, and runs
    until Ctrl-C or SIGTERM.
    """
    from drlctl.agents.learned.bundle import load_bundle
    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.errors import DrlctlError, InvalidInput
    from drlctl.runtime.extras import require
    from drlctl.runtime.host.signals import Terminated
    from drlctl.runtime.keys.keyring import Keyring, own_key
    from drlctl.serving.site.folder import site_dir

    if site and (bundle or learning or settings or profile):
        raise typer.BadParameter(
            "its folder has all that is needed; leave out --bundle, --learning, --set and --profile", param_hint="--site"
        )
    if not site and (bundle is None or learning is None):
        raise typer.BadParameter("give both, or --site", param_hint="--bundle and --learning")
    key = Keyring(keys).own if keys is not None else None
    if keys is not None:
        os.environ["DRLCTL_KEYS"] = str(keys)  # training would else read this user's key, which a sandbox may hide
    require("train")
    from drlctl.workflows.profiles.profiling import ensure_pair
    from drlctl.workflows.training.adapting import Learner, Schedule, SiteLearner

    learner: Learner | SiteLearner
    if bundle is not None and learning is not None:
        trained = load_bundle(bundle)
        chosen = load_scenario(scenario or "congested", settings=settings)
        chosen.check_usual_nodes("fitting the simulator to one device's requests")
        pair = ensure_pair(chosen, trained.manifest.cost_model.model, profile)
        learner = Learner(pair, trained, learning, key or own_key(), n_timesteps)
    else:
        learner = SiteLearner(Path(scenario) if scenario else site_dir(), key, n_timesteps)
    recorded = learner.recorded(requests)
    schedule = Schedule(requests, every)
    if once and len(recorded) < requests:
        raise InvalidInput(f"{learner.folder} has {len(recorded)} requests to learn from, expected {requests}; --requests sets that number")
    if hasattr(os, "nice"):
        os.nice(19)
    if once:
        _update(learner, recorded, as_json)
        return
    note(f"waiting for drift in the last {requests} requests; {learner.folder} has {len(recorded)} of them so far")
    try:
        while True:
            try:
                if schedule.is_due(recorded := learner.recorded(requests)):
                    _update(learner, recorded, as_json)
                    schedule.updated((learner.recorded(requests) or recorded)[-1].at_s)
            except (DrlctlError, OSError) as exc:
                note(f"no update: {exc}")
            time.sleep(PERIOD_S)
    except (KeyboardInterrupt, Terminated):
        note("stopping")


def _update(learner: Learner | SiteLearner, recorded: list[Recorded], as_json: bool) -> None:
    """Make one update, and print its result."""
    from drlctl.envs.workload import mean_rate_per_s

    with ProgressLine() as progress:
        fitted, candidate = learner.update(recorded, progress)
    manifest = candidate.manifest
    rate_per_s = mean_rate_per_s(fitted.scenario.workload)
    hardware = manifest.provenance.hardware
    scores = manifest.scores
    if as_json:
        print_line({"digest": manifest.digest, "hardware": hardware, "rate_per_s": rate_per_s, "scores": scores})
        return
    print_text(f"offered candidate {manifest.digest[:12]}, trained for {rate_per_s:.3g} requests/s and")
    for line in hardware.describe():
        print_text(f"  {line}")
    print_text(f"mean cost per request in the simulator: candidate {scores['learned']:.4f}, queue price {scores['queue-price']:.4f}")
