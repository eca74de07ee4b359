"""`drlctl study techniques | levels | fit | video | replay`.  Each study writes a run folder, and shows it as `drlctl report` does."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer

from drlctl.commands.fit import run_and_show
from drlctl.commands.fit_options import (
    NOT_TO_COMPARE,
    ClientsOption,
    DataOption,
    JobSeedOption,
    RoundsOption,
    TauOption,
    as_settings,
    keys_below,
    load_job_scenario,
    refuse_beside,
)
from drlctl.commands.options import JsonOption, NameOption, OutOption, ScenarioArgument, SeedOption, SetOption, WideOption
from drlctl.commands.report import show_run
from drlctl.console.completion import complete_model, complete_policy, complete_scenario
from drlctl.console.output import ProgressLine, print_text

FRAMES = "video/frames"

app = typer.Typer(
    help="Compare techniques, levels or training jobs; replay a paper.\n\n"
    "Each study prints a table, and writes its results, tables/ and report.html (extra `report`) into a run folder.",
    no_args_is_help=True,
)


@app.command()
def techniques(
    scenario: ScenarioArgument = "calm",
    model: Annotated[str, typer.Option(help="Model to measure [default: the scenario's].", autocompletion=complete_model)] = "",
    technique: Annotated[
        list[str] | None, typer.Option("--technique", help="Technique to measure, like 'early exit'; may be repeated [default: all].")
    ] = None,
    seeds: Annotated[str, typer.Option(help="Seeds, separated by commas; each has a block of requests [default: 6 seeds].")] = "",
    requests: Annotated[
        int | None, typer.Option(min=1, help="Requests per block and setting [default: a sixth of the scenario's evaluation].")
    ] = None,
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Measure each inference technique, off and on.

    The techniques are partition, early exits, confidence exits, compressed variants, codecs, caches, the input filter, dynamic batching,
    multi-tenancy and routes; for a task also the small model and the cascade.  Off and on get the same live requests.
    The table has latency, accuracy, energy (modelled), bytes, memory and leakage,
    and the simulator's error.  Exit code 1 if an episode failed.
    """
    from drlctl.commands.evaluate import parse_seeds
    from drlctl.envs.scenario import load_scenario
    from drlctl.workflows.profiles.profiling import scenario_of
    from drlctl.workflows.studies.techniques import run_techniques

    chosen = load_scenario(scenario, settings=settings)
    chosen.check_usual_nodes("the study of techniques")
    with ProgressLine() as progress:
        folder, effects = run_techniques(
            scenario_of(chosen, model or chosen.model, progress),
            names=tuple(technique or ()),
            seeds=parse_seeds(seeds),
            num_requests=requests,
            root=out,
            run_name=name,
            progress=progress,
        )
    show_run(folder, wide=wide, as_json=as_json)
    raise typer.Exit(1 if any(effect.lost for effect in effects) else 0)


@app.command()
def levels(
    scenario: ScenarioArgument = "levels",
    clients: ClientsOption = None,
    rounds: RoundsOption = None,
    data: Annotated[str, typer.Option(help="Data: digits, or a folder of IDX or CIFAR files or pictures [default: the scenario's].")] = "",
    requests: Annotated[
        int | None, typer.Option(min=1, help="Requests at every level [default: those of one episode of the scenario's evaluation].")
    ] = None,
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare the six levels of edge intelligence.

    The levels differ in where a network is trained and where it infers: from the cloud alone to each device alone.  The scenario's network
    is trained live in the cloud, by cloud and edge, by the edge, and by each device; then every level answers the same pictures.  The
    output has a table, and tests each claim about higher levels: less offloading, shorter paths, less transfer latency and WAN cost,
    more privacy, more compute latency and energy.
    """
    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.extras import require

    options = as_settings(clients=clients, rounds=rounds, data=data)
    chosen = load_scenario(scenario, settings=[*options, *(settings or ()), "topology.num_edges=1"])
    chosen.check_usual_nodes("the study of levels")
    require("train")
    from drlctl.runtime.training.export import with_fitting_network
    from drlctl.workflows.studies.levels import run_levels

    chosen = chosen.of_fit(with_fitting_network(chosen.fit))
    with ProgressLine() as progress:
        folder = run_levels(chosen, num_requests=requests or chosen.evaluation.num_requests, root=out, run_name=name, progress=progress)
    show_run(folder, wide=wide, as_json=as_json)


@app.command()
def fit(
    scenario: ScenarioArgument = "calm",
    clients: ClientsOption = None,
    rounds: RoundsOption = None,
    tau: TauOption = "",
    data: DataOption = "",
    seed: JobSeedOption = None,
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare every architecture and technique of training.

    Each is a job of `drlctl fit` on the same nodes, with the same network and data.  `drlctl fit --resume` continues an interrupted study.
    """
    from drlctl.experiments.studies.fit.variants import every_variant
    from drlctl.workflows.jobs import fitting

    refuse_beside("--set", "each architecture and technique has its own settings", keys_below(settings or (), NOT_TO_COMPARE))
    chosen = load_job_scenario(scenario, [*as_settings(clients=clients, rounds=rounds, tau=tau, data=data, seed=seed), *(settings or ())])
    run_and_show(partial(fitting.fit, chosen, every_variant(chosen.fit), root=out, run_name=name), wide=wide, as_json=as_json)


@app.command()
def video(
    frames: Annotated[
        str | None,
        typer.Argument(
            help="Frames of one fixed camera: a folder of pictures, or the first 300 of a video file, a stream or a camera, which need the"
            f" extra `video` [default: {FRAMES} in $DRLCTL_DATA]."
        ),
    ] = None,
    target: Annotated[float, typer.Option(min=0.01, max=1.0, help="Least accuracy: F1 score against the golden setting.")] = 0.9,
    cost: Annotated[Literal["energy", "bytes", "compute"], typer.Option(help="Cost to minimise.")] = "energy",
    tier: Annotated[Literal["device", "edge", "cloud"], typer.Option(help="Tier on which the networks run.")] = "edge",
    scenario: Annotated[str, typer.Option(help="Scenario whose tiers and links are used.", autocompletion=complete_scenario)] = "calm",
    window: Annotated[int, typer.Option(min=2, help="Number of frames after which settings are measured again.")] = 12,
    calibration: Annotated[int, typer.Option(min=1, help="Number of first frames of a window on which settings are measured.")] = 4,
    keep: Annotated[int, typer.Option(min=1, help="Number of candidate settings that are measured in each window.")] = 3,
    seed: SeedOption = 0,
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Tune a video application to an accuracy at the least cost.

    The application reports at every frame which cells of a fixed camera's picture are occupied.  A setting is a sampling period (every 1,
    2 or 3 frames), a resolution (1, 1/2 or 1/4) and a region (the whole frame, or the box with 95 % of the detections).  The golden
    setting analyses every frame, whole and in full resolution; accuracy is agreement with it.

    On the first half of the frames, small networks learn from pseudo-labels (moving pixels), and all 18 settings are measured.  On the
    second half four policies are compared: golden; the cheapest setting that reached the accuracy on the first half; reprofiling, which
    measures its candidates again in each window; and an oracle.  Every analysis is a request to real nodes.  The first run trains for a
    few minutes.
    """
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.studies.video.policy import Reprofiling
    from drlctl.experiments.studies.video.run import run_video
    from drlctl.runtime.errors import InvalidDataset, InvalidInput
    from drlctl.runtime.files import data_dir

    try:
        policy = Reprofiling(target=target, cost=cost, window=window, calibration=calibration, num_kept=keep)
    except ValueError as exc:
        raise InvalidInput(str(exc)) from exc
    if frames is None:
        if (data := data_dir()) is None:
            raise InvalidDataset("no frames: give a folder with the pictures of one fixed camera, or a video, or set DRLCTL_DATA")
        frames = str(data / FRAMES)
    chosen = load_scenario(scenario, settings=settings)
    chosen.check_usual_nodes("the study of a video")
    with ProgressLine() as progress:
        folder = run_video(frames, chosen, policy, tier=tier, seed=seed, root=out, run_name=name, progress=progress)
    show_run(folder, wide=wide, as_json=as_json)


@app.command()
def replay(
    paper: Annotated[str, typer.Argument(help="A shipped replay, or a folder with a replay.toml [default: list the shipped ones].")] = "",
    tables: Annotated[
        Path | None,
        typer.Option(envvar="DRLCTL_TABLES", help="Folder of the paper's tables, which do not come with drlctl [default: none]."),
    ] = None,
    policy: Annotated[
        list[str] | None,
        typer.Option(
            "--policy",
            help="Further policy to compare with the paper: a heuristic, or your own as module:factory; may be repeated [default: greedy].",
            autocompletion=complete_policy,
        ),
    ] = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Replay a paper's experiments in the simulator.

    They use the paper's own measurements.  The published figures are printed beside the simulated ones, with drlctl's policies as further
    rows.
    """
    from drlctl.agents.heuristics import HEURISTICS
    from drlctl.agents.own_policies import import_policies
    from drlctl.experiments.studies.replay.play import run_replay
    from drlctl.experiments.studies.replay.settings import load_replay, shipped_replays

    if not paper:
        for shipped in shipped_replays():
            described = load_replay(shipped).replay
            print_text(f"{shipped}: {described.title}; tables: {described.tables_from}")
        return
    factories = {**HEURISTICS, **import_policies(policy or ())}
    with ProgressLine() as progress:
        folder = run_replay(load_replay(paper, tables), factories, policy or (), root=out, run_name=name, progress=progress)
    show_run(folder, wide=wide, as_json=as_json)
