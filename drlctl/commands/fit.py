"""`drlctl fit`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drlctl.commands.fit_options import refuse_between, refuse_without_effect
from drlctl.commands.options import JsonOption, NameOption, OutOption, ScenarioArgument, StateOption, WideOption

if TYPE_CHECKING:
    from drlctl.experiments.studies.fit.run import FitRun


def command(
    context: typer.Context,
    scenario: ScenarioArgument = "calm",
    clients: Annotated[
        int | None, typer.Option(min=1, help="Number of clients, each a device with its own data [default: the scenario's].")
    ] = None,
    edges: Annotated[
        int | None, typer.Option(min=1, help="Number of edges between which the clients are divided [default: the scenario's].")
    ] = None,
    architecture: Annotated[
        str, typer.Option(help="federated, hierarchical, centralised, gossip, split or local [default: the scenario's].")
    ] = "",
    root: Annotated[
        str, typer.Option(help="Tier of the server: cloud, or edge for a job without the cloud [default: the scenario's].")
    ] = "",
    rounds: Annotated[int | None, typer.Option(min=1, help="Number of training rounds [default: the scenario's].")] = None,
    tau: Annotated[
        str, typer.Option(help="Local steps per round: a number, or adaptive (Wang et al., JSAC 2019) [default: the scenario's].")
    ] = "",
    edge_rounds: Annotated[
        int | None,
        typer.Option(min=1, help="Aggregations at the edge per aggregation in the cloud (hierarchical) [default: the scenario's]."),
    ] = None,
    compressor: Annotated[
        str,
        typer.Option(
            help="Compression of updates: identity, qsgd8, topk1+ef, dgc, ...; an unknown name lists all [default: the scenario's]."
        ),
    ] = "",
    aggregator: Annotated[
        str,
        typer.Option(
            help="Aggregation of updates: fedavg, fedadam, median, krum, ...; an unknown name lists all [default: the scenario's]."
        ),
    ] = "",
    learning_rate: Annotated[float | None, typer.Option(help="Learning rate of local steps [default: the scenario's].")] = None,
    data: Annotated[
        str, typer.Option(help="Data: digits, a folder of IDX or CIFAR files or pictures, or sensors:ARCHIVE [default: the scenario's].")
    ] = "",
    partition: Annotated[
        str, typer.Option(help="Division of the data among clients: iid, dirichlet, or subject (sensors only) [default: the scenario's].")
    ] = "",
    alpha: Annotated[
        float | None, typer.Option(help="Concentration of dirichlet: the smaller, the more clients differ [default: the scenario's].")
    ] = None,
    cut: Annotated[int | None, typer.Option(min=1, help="Number of stages on the device (split) [default: the scenario's, or 1].")] = None,
    labels_stay: Annotated[bool, typer.Option("--labels-stay", help="Keep labels on the device too (split).")] = False,
    secure: Annotated[bool, typer.Option("--secure", help="Use secure aggregation: the server sees only the sum of the updates.")] = False,
    stragglers: Annotated[
        str,
        typer.Option(help="What rounds do about slow clients: leave_out, backup, or coded (gradient coding) [default: they wait]."),
    ] = "",
    tolerate: Annotated[
        int | None, typer.Option(min=1, help="Slow clients that a round does not wait for, with --stragglers [default: 1].")
    ] = None,
    air: Annotated[
        float | None, typer.Option(help="Signal-to-noise ratio in dB of over-the-air aggregation, which is modelled [default: none].")
    ] = None,
    base: Annotated[
        str,
        typer.Option(
            help="Pretrained network for transfer learning: a run's folder, or `own` to train one on the server's data [default: none]."
        ),
    ] = "",
    freeze: Annotated[
        int | None, typer.Option(min=0, help="Number of lowest layers that keep the pretrained weights [default: 2 with --base].")
    ] = None,
    distil: Annotated[
        float | None, typer.Option(min=0, max=1, help="Share of the loss for distillation from the pretrained network [default: none].")
    ] = None,
    target: Annotated[
        float | None, typer.Option(min=0, max=1, help="Test accuracy at which training stops [default: the scenario's, or none].")
    ] = None,
    seed: Annotated[
        int | None, typer.Option(min=0, help="Seed of the first weights, the partition and the minibatches [default: the scenario's].")
    ] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Run every architecture and technique, and print one table.")] = False,
    resume: Annotated[Path | None, typer.Option(help="Folder of an interrupted run to continue [default: none].")] = None,
    running: Annotated[bool, typer.Option("--running", help="Train on the system that `drlctl up` runs, beside its requests.")] = False,
    state: StateOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Train a neural network on the nodes themselves.

    Training is federated, hierarchical, centralised, by gossip, split, or local.  The command starts a cloud, edges and a device per client
    as processes, each with its own data, and counts the bytes that cross the scenario's links.  Nodes save their state, so --resume
    continues after a crash.  Energy is modelled; slow tiers and links are emulated, as in the scenario.
    """
    from drlctl.console.output import ProgressLine, note
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.studies.fit.variants import every_variant
    from drlctl.runtime.config import locate_named
    from drlctl.runtime.extras import installed
    from drlctl.workflows.jobs.fitting import fit, how_to_go_on, run_jobs
    from drlctl.workflows.jobs.fitting import resume as go_on

    given = {name for name in context.params if getattr(context.get_parameter_source(name), "name", "") == "COMMANDLINE"}
    refuse_between(given)
    chosen = load_scenario(scenario)
    changes = {
        "architecture": architecture or None,
        "root": root or None,
        "rounds": rounds,
        "edge_rounds": edge_rounds,
        "compressor": compressor or None,
        "aggregator": aggregator or None,
        "cut": cut if cut is not None else 1 if architecture == "split" else None,
        "labels_stay": labels_stay or None,
        "target_accuracy": target,
        "seed": seed,
        "data": {
            **_given(
                source=locate_named(data, Path.cwd()) if data else None,
                partition=partition or None,
                alpha=alpha,
                num_clients=clients,
                seed=seed,
            ),
            **({"root_fraction": ROOT_FRACTION} if base == OWN and not chosen.fit.data.root_fraction else {}),
        },
        "secure_aggregation": secure or None,
        "stragglers": _given(rule=stragglers or None, tolerated=tolerate) if stragglers or chosen.fit.stragglers else {},
        "air": _given(snr_db=air),
        "transfer": _transfer(base, freeze, distil),
        "local": _given(learning_rate=learning_rate, seed=MINIBATCH_SEEDS * seed if seed is not None else None),
        "tau": _tau(tau),
    }
    chosen = with_fit(chosen, {key: value for key, value in changes.items() if value not in (None, {})}, edges)
    refuse_without_effect(given, chosen.fit)
    unfinished: list[FitRun] = []
    try:
        with ProgressLine() as progress:
            if running:
                run = run_jobs(chosen.fit, state, progress)
            elif resume is not None:
                run = go_on(resume, progress, unfinished.append)
            else:
                jobs = every_variant(chosen.fit) if compare else (chosen.fit,)
                run = fit(chosen, jobs, root=out, run_name=name, progress=progress, on_unfinished=unfinished.append)
    except BaseException:
        for ended_early in unfinished:
            if ended_early.jobs:
                _show(ended_early, as_json, wide)
            note(how_to_go_on(ended_early))
        raise
    _show(run, as_json, wide)
    if run.folder and len(run.jobs) > 1 and installed("report"):
        from drlctl.experiments.results.runs import RunFolder
        from drlctl.experiments.studies.fit.page import write_fit_page

        note(f"page: {write_fit_page(RunFolder(Path(run.folder)), run)}")
    if run.folder and not as_json:
        note(f"run: {run.folder}")


def _show(run: FitRun, as_json: bool, wide: bool) -> None:
    from drlctl.console.output import print_json
    from drlctl.experiments.studies.fit.run import print_run

    if as_json:
        print_json(run)
    else:
        print_run(run, wide=wide)


def _given(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


MINIBATCH_SEEDS = 1000
"""Distance between the minibatch seeds of two jobs; each client adds its number."""
OWN, ROOT_FRACTION = "own", 0.2
"""`--base own` gives a fifth of the examples to the server, unless the scenario has another share."""


def _transfer(base: str, freeze: int | None, distil: float | None) -> dict[str, Any]:
    found = (
        None if base in {"", OWN} else str(Path(base).resolve()) if Path(base).exists() else base
    )  # otherwise the server looks it up by name
    return _given(checkpoint=found, frozen=freeze, distil={"share": distil} if distil is not None else None) or (
        {"frozen": 2} if base else {}
    )


def _tau(text: str) -> dict[str, Any]:
    if not text:
        return {}
    if text.isdecimal() and int(text) > 0:
        return {"rule": "fixed", "tau": int(text), "max_tau": max(100, int(text))}
    if text == "adaptive":
        return {"rule": "adaptive", "tau": 1}
    raise typer.BadParameter(f"tau is a number of local steps or 'adaptive', got {text!r}", param_hint="--tau")


def with_fit(scenario: Any, changes: dict[str, Any], edges: int | None) -> Any:
    """The scenario with changes to its training job, and with `edges` edges.  Raises InvalidConfig with the key that is wrong."""
    import msgspec

    from drlctl.runtime.config import decode_config
    from drlctl.runtime.errors import InvalidConfig
    from drlctl.runtime.messages import FitJob, NetworkSpec

    job = msgspec.to_builtins(scenario.fit)
    for key, value in changes.items():
        job[key] = {**(job[key] or {}), **value} if isinstance(value, dict) else value
    if job["data"]["source"].startswith("sensors:") and job["network"] == msgspec.to_builtins(NetworkSpec()):
        job["network"] = {"factory": "drlctl.runtime.models.networks.compact:activity_cnn"}
    made = decode_config(job, FitJob, "the job")
    topology = scenario.topology if edges is None else msgspec.structs.replace(scenario.topology, num_edges=edges)
    if made.root == "edge" and topology.num_edges > 1:
        raise InvalidConfig(f"a job whose server is the edge needs one edge, got {topology.num_edges}: set num_edges to 1")
    if topology.num_edges > made.data.num_clients:
        raise InvalidConfig(f"each edge needs a client, got {topology.num_edges} edges and {made.data.num_clients} clients")
    return msgspec.structs.replace(scenario, fit=made, topology=topology)
