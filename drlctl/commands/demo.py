"""`drlctl demo`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.completion import complete_target
from drlctl.commands.options import (
    DegradeOption,
    JsonOption,
    NameOption,
    OutOption,
    PreprocessOption,
    SamplesOption,
    SeedOption,
    SetOption,
    SloOption,
    list_goal_settings,
)
from drlctl.commands.targets import prepare_targets
from drlctl.runtime.console.output import note, print_json
from drlctl.runtime.host.advice import quote

FOR_OTHER_MODELS = ("job.num_recordings=2", "evaluation.num_requests=60")
"""Another model must be profiled first, and a slow one stretches the live episodes."""


def command(
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL] [SCENARIO]",
            help=(
                "A model (ONNX file, hf://OWNER/NAME or name) and a scenario (built-in name or"
                " .toml file), in any order [default: the scenario demo, with its own model]."
            ),
            autocompletion=complete_target,
        ),
    ] = None,
    slo: SloOption = "",
    degrade: DegradeOption = None,
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    settings: SetOption = None,
    quick: Annotated[
        bool,
        typer.Option("--quick", help="Train little and run few short episodes, to see it work."),
    ] = False,
    seed: SeedOption = 0,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    as_json: JsonOption = False,
) -> None:
    """Train an agent, deploy it and compare it, in one go.

    PPO learns from random weights, and is compared with the baselines in the simulator. Then it
    runs on live nodes through calm, a load spike, a shrinking link and an outage, as do the best
    baseline and four ways to serve without drlctl. The default scenario is an illustration with 8x8
    digits. For your own network and images, run `drlctl demo net.onnx --preprocess NAME --samples
    IMAGES`. The exit code is 1 if a live episode failed.
    """
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.compare.report.conclusions import write_headline
    from drlctl.experiments.compare.report.gains import report_gains
    from drlctl.experiments.compare.report.verdict import make_verdict_blocks
    from drlctl.runtime.console.report import Report, Section, Text
    from drlctl.runtime.console.terminal import print_report
    from drlctl.runtime.host.extras import require
    from drlctl.runtime.host.platforms import require_posix

    settings = [*(settings or ()), *list_goal_settings(slo, degrade=degrade)]
    given = prepare_targets(targets, samples, preprocess, degrade=degrade)
    model, scenario = given.model, given.scenario or "demo"
    chosen = load_scenario(scenario, settings=settings)
    if scenario == "demo" and model not in ("", chosen.model):
        description = (
            f'description="An illustration: {model} on a slow device, beside a job on 8x8 digits."'
        )
        chosen = load_scenario(scenario, settings=[description, *FOR_OTHER_MODELS, *settings])
    require_posix()
    require("train", "report")
    from drlctl.workflows.demo import run_demo

    result = run_demo(chosen, out, quick=quick, seed=seed, name=name, model=model)
    options = [f"--set={setting}" for setting in settings]
    lines = [
        chosen.description,
        f"In the simulator, {write_headline(result.summary)}",
        f"report: {result.report}",
        f"next: drlctl up {quote(scenario, *options)} --bundle {quote(result.bundle)}",
    ]
    if as_json:
        print_json(result)
    else:
        blocks = [*make_verdict_blocks(result.summary, result.live), Text(lines)]
        print_report(
            Report("", [Section("", report_gains(result.live)), Section("Policies", blocks)])
        )
    if quick:
        note("--quick shows that everything works, not how good the policy is")
    raise typer.Exit(1 if result.live.failures else 0)
