"""`drlctl study techniques | levels | fit | video`.

Each study writes a run folder, and shows its results.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer

from drlctl.commands.completion import complete_target
from drlctl.commands.fit import run_and_show
from drlctl.commands.fit_options import (
    NOT_TO_COMPARE,
    find_keys_below,
    load_job_scenario,
    refuse_beside,
)
from drlctl.commands.options import (
    DegradeOption,
    JsonOption,
    NameOption,
    OutOption,
    PreprocessOption,
    SamplesOption,
    ScenarioArgument,
    SetOption,
    SloOption,
    WideOption,
    list_goal_settings,
)
from drlctl.commands.report import show_run
from drlctl.commands.targets import prepare_targets
from drlctl.runtime.console.output import ProgressLine

TechniqueOption = Annotated[
    list[str] | None,
    typer.Option(
        help="Technique to measure; may be repeated. An unknown name lists them [default: all]."
    ),
]

app = typer.Typer(
    help=(
        "Compare techniques, levels, training jobs or a camera's settings.\n\nEach study prints a"
        " table, and writes its results, tables/ and report.html (extra `report`) into a run"
        " folder."
    ),
    no_args_is_help=True,
)


@app.command()
def techniques(
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL] [SCENARIO]",
            help=(
                "A model (ONNX file, hf://OWNER/NAME or name) and a scenario (built-in name or"
                " .toml file), in any order [default: the scenario calm, with its own model]."
            ),
            autocompletion=complete_target,
        ),
    ] = None,
    slo: SloOption = "",
    degrade: DegradeOption = None,
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    technique: TechniqueOption = None,
    seeds: Annotated[
        str,
        typer.Option(
            help="Seeds, separated by commas; each has a block of requests [default: 6 seeds]."
        ),
    ] = "",
    requests: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Requests per block and setting [default: a sixth of the scenario's evaluation].",
        ),
    ] = None,
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Measure each inference technique, off and on.

    The techniques are partition, early exits, confidence exits, compressed variants, codecs,
    caches, the input filter, dynamic batching, multi-tenancy, routes and the cascade. Off and on
    get the same live requests. The table has latency, accuracy, energy (modelled), bytes, memory
    and leakage, and the simulator's error. Exit code 1 if an episode failed.
    """
    from drlctl.commands.evaluate import parse_seeds
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.profiles.profiling import adapt_to_model
    from drlctl.workflows.studies.techniques import run_techniques

    settings = [*(settings or ()), *list_goal_settings(slo, degrade=degrade)]
    given = prepare_targets(targets, samples, preprocess, degrade=degrade)
    chosen = load_scenario(given.scenario or "calm", settings=settings)
    chosen.check_usual_nodes("the study of techniques")
    with ProgressLine() as progress:
        folder, effects = run_techniques(
            adapt_to_model(chosen, given.model or chosen.model, progress),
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
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare the six levels of edge intelligence.

    The levels differ in where a network is trained and where it infers: from the cloud alone to
    each device alone. The scenario's network is trained live in the cloud, by cloud and edge, by
    the edge, and by each device; then every level classifies the same images. The table has
    accuracy, offloaded bytes, path length, latency, energy (modelled), privacy and WAN traffic.
    """
    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.host.extras import require

    chosen = load_scenario(scenario, settings=[*(settings or ()), "topology.num_edges=1"])
    chosen.check_usual_nodes("the study of levels")
    require("train")
    from drlctl.workflows.studies.levels import run_levels

    with ProgressLine() as progress:
        folder = run_levels(chosen, root=out, run_name=name, progress=progress)
    show_run(folder, wide=wide, as_json=as_json)


@app.command()
def fit(
    scenario: ScenarioArgument = "calm",
    technique: TechniqueOption = None,
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare all training architectures and techniques.

    Each is a job of `drlctl fit` on the same nodes, with the same network and data. Plain federated
    learning always takes part. `drlctl fit --resume` continues an interrupted study.
    """
    from drlctl.experiments.studies.fit.variants import choose_variants
    from drlctl.workflows.jobs import fitting

    refuse_beside(
        "--set",
        "each architecture and technique has its own settings",
        find_keys_below(settings or (), NOT_TO_COMPARE),
    )
    chosen = load_job_scenario(scenario, settings or ())
    run_and_show(
        partial(
            fitting.fit,
            chosen,
            choose_variants(chosen.fit, technique or ()),
            root=out,
            run_name=name,
        ),
        wide=wide,
        as_json=as_json,
    )


@app.command()
def video(
    source: Annotated[
        str,
        typer.Argument(
            help="A video file, a stream, a camera, or a folder with the images of one camera."
        ),
    ],
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="MODEL... [SCENARIO]",
            help=(
                "Your detector, any cheaper ones to try, and a scenario [default: the scenario"
                " local]."
            ),
            autocompletion=complete_target,
        ),
    ],
    target: Annotated[
        float,
        typer.Option(
            min=0.01, max=1.0, help="Minimum accuracy: F1 score against the golden setting."
        ),
    ] = 0.9,
    cost: Annotated[
        Literal["energy", "bytes", "compute"], typer.Option(help="Cost to minimise.")
    ] = "bytes",
    tier: Annotated[
        Literal["device", "edge", "cloud"], typer.Option(help="Tier on which the detector runs.")
    ] = "edge",
    count: Annotated[int, typer.Option(min=1, help="Maximum number of frames to use.")] = 400,
    settings: SetOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Find the cheapest frame rate and resolution for your detector.

    Live nodes process every frame at four resolutions. The golden setting is the first model on
    every frame in full resolution, and accuracy is agreement with its objects, so you need no
    labels. Skipped frames get carried boxes, as with --degrade. The first half of the frames
    chooses a setting, and the second tests it. Needs the extra `video`.
    """
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.profiles.profiling import adapt_to_model
    from drlctl.experiments.studies.video.frames import encode_frames, find_motion
    from drlctl.experiments.studies.video.run import analyse_frames, compare_settings
    from drlctl.runtime.models.build import ensure_models

    given = prepare_targets(targets)
    if not given.models:
        raise typer.BadParameter("give a detector after the video", param_hint="MODEL")

    chosen = load_scenario(given.scenario or "local", settings=settings)
    chosen.check_usual_nodes("the study of a video")
    with ProgressLine() as progress:
        model_dirs = ensure_models(given.models, progress)
        chosen = adapt_to_model(chosen, given.models[0], progress)
        frames = encode_frames(source, count)
        fields = find_motion(frames)
        responses = analyse_frames(frames, model_dirs, chosen, tier, progress)
    show_run(
        compare_settings(responses, fields, chosen, target, cost, root=out, run_name=name),
        wide=wide,
        as_json=as_json,
    )
