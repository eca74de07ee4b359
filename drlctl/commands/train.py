"""`drlctl train`: train an offloading policy in the simulator.

The command gets a scenario and a profile, and trains one policy for each seed. With --site, it
first fits scenario and profile to the site, and afterwards adds a network for tau if the model has
had a training job. It then compares the best policy with the one in use. Only a policy that passes
is offered: released, or named in the next command.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from drlctl.commands.options import (
    DegradeOption,
    JsonOption,
    ModelAndScenarioArgument,
    PreprocessOption,
    ProfileOption,
    RayOption,
    SamplesOption,
    SeedOption,
    SetOption,
    SloOption,
    TimestepsOption,
    as_options,
    list_goal_settings,
)
from drlctl.commands.rollout_text import follow_order
from drlctl.commands.site_scenario import measure_site
from drlctl.commands.targets import prepare_targets
from drlctl.runtime.console.output import ProgressLine, note, print_json, print_text
from drlctl.runtime.host.advice import quote

if TYPE_CHECKING:
    from drlctl.workflows.policy_training import Trained, Training
    from drlctl.workflows.site.measured_site import MeasuredSite


def command(
    targets: ModelAndScenarioArgument = None,
    slo: SloOption = "",
    degrade: DegradeOption = None,
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    site: Annotated[
        bool,
        typer.Option(
            "--site",
            help=(
                "Train for a running site's own machines, links and load. Run it on the"
                " controller's host."
            ),
        ),
    ] = False,
    release: Annotated[
        bool,
        typer.Option(
            "--release",
            help="With --site: roll the policy out, and wait for the end of its canary.",
        ),
    ] = False,
    profile: ProfileOption = None,
    algo: Annotated[Literal["ppo", "dqn"], typer.Option(help="Learning algorithm.")] = "ppo",
    fine_tune: Annotated[
        bool | None,
        typer.Option(
            "--fine-tune/--from-scratch",
            help=(
                "Start from the pretrained policy (the default with --site), or from random"
                " weights."
            ),
        ),
    ] = None,
    n_timesteps: TimestepsOption = None,
    settings: SetOption = None,
    seed: SeedOption = 0,
    seeds: Annotated[
        int,
        typer.Option(
            "--seeds", min=1, help="Train this many policies, with the seeds from --seed on."
        ),
    ] = 1,
    out: Annotated[
        Path,
        typer.Option(
            help=(
                "Folder for the bundle, the learning curve and the checkpoint. If it already has a"
                " result, OUT-2 is used, and so on."
            )
        ),
    ] = Path("runs/train"),
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help=(
                "Continue the training in --out from its last checkpoint; give the same options as"
                " before."
            ),
        ),
    ] = False,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace the earlier result in --out.")
    ] = False,
    tensorboard: Annotated[
        bool,
        typer.Option(
            "--tensorboard",
            help="Write a log for `tensorboard --logdir runs`; needs the extra `tensorboard`.",
        ),
    ] = False,
    ray: RayOption = "",
    as_json: JsonOption = False,
) -> None:
    """Train an offloading policy in the simulator.

    The best policy so far is kept as OUT/bundle, for `drlctl evaluate`, `up` and `release`; with
    --seeds, as OUT/seed-0/bundle and so on. A model without a profile is measured first.
    `--set training.settings.learning_rate=1e-3` changes a hyperparameter. The SLO is soft, as on a
    site; `--set workload.soft_slo=false` trains for hard deadlines.

    With --site, it trains for MODEL, or else the site's first model, and saves the simulated site
    as OUT/scenario.toml. It offers only a policy that beats the one in use, if it can simulate
    that one. --release takes the tuned heuristic instead if that is clearly the best. The exit code
    is 1 if the simulation does not reproduce the site's recorded requests, and with --release also
    if the canary withdraws the policy.

    If `drlctl fit` trains or has trained that model on the site, the policy also learns tau. For
    that, the devices first try the job with each tau for up to `job.record_s`.
    """
    from drlctl.agents.training.configs import build_config
    from drlctl.envs.scenario import load_scenario
    from drlctl.workflows.site.site_check import require_reproduction

    settings = [*(settings or ()), *list_goal_settings(slo, degrade=degrade)]
    _check_options(profile, settings, site=site, resume=resume, release=release)
    given = prepare_targets(targets, samples, preprocess, degrade=degrade, site=site)
    model, scenario = given.model, given.scenario
    if site:
        measured_site = measure_site(scenario, model, settings)
        require_reproduction(measured_site, "nothing is trained or released")
        chosen = measured_site.pair.scenario
    else:
        measured_site = None
        chosen = load_scenario(scenario or "congested", settings=settings)

    if fine_tune is None:
        fine_tune = site
    config = build_config(algo, chosen.training.settings, fine_tune=fine_tune)
    _require_extras(tensorboard=tensorboard, ray=ray)

    # These imports follow `_require_extras`, which explains a missing package.
    from drlctl.agents.device.pretrained import pack_pretrained_bundle
    from drlctl.envs.simulation.supported import describe_training_gaps
    from drlctl.experiments.profiles.profiling import ensure_pair
    from drlctl.workflows.policy_training import Training, choose_slo, train_seeds
    from drlctl.workflows.site.recorded_scenario import keep_scenario
    from drlctl.workflows.site.site_tau import train_tau

    folder = _choose_folder(out, resume=resume, overwrite=overwrite)
    decisions = None  # the policy's candidates; None: the usual action set
    if measured_site is None:
        chosen, chosen_profile = ensure_pair(chosen, model, profile)
        chosen = choose_slo(chosen, folder if resume else None)
        is_table = bool(chosen_profile.table)
        next_command = _suggest_command(scenario, settings, profile, is_table=is_table)
    else:
        chosen, chosen_profile = keep_scenario(measured_site.pair, folder)
        # On a site, the candidates are those of the pretrained policy that its limits allow.
        decisions = tuple(
            measured_site.keep_allowed(pack_pretrained_bundle(measured_site.reference, chosen))
        )
        next_command = "next: drlctl release"
    note(
        *describe_training_gaps(chosen),
        "-n sets the length of the training, and --seeds 5 shows its variance",
    )
    with ProgressLine() as progress:
        progress("simulating the baselines", 0.0)
        training = Training(
            scenario=chosen,
            profile=chosen_profile,
            algo=algo,
            seed=seed,
            timesteps=n_timesteps,
            config=config,
            fine_tune=fine_tune,
            tensorboard=tensorboard,
            decisions=decisions,
        )
        results = train_seeds(training, range(seed, seed + seeds), folder, ray, progress)
        if measured_site is not None:
            train_tau(measured_site, training, results, folder, progress)
    _conclude(training, results, measured_site, next_command, release=release, as_json=as_json)


def _check_options(
    profile: Path | None, settings: list[str] | None, *, site: bool, resume: bool, release: bool
) -> None:
    """Raise a usage error for options that do not go together."""
    if site and (profile or resume):
        raise typer.BadParameter(
            "it uses the latest requests; leave out --profile and --resume", param_hint="--site"
        )

    sets_only_training = all(setting.startswith("training.") for setting in settings or ())
    if release and not (site and sets_only_training):
        raise typer.BadParameter(
            "it needs --site, and allows only --set training.KEY; change the SLO and other settings"
            " with `drlctl release` first",
            param_hint="--release",
        )


def _require_extras(*, tensorboard: bool, ray: str) -> None:
    """Raise MissingExtra unless the packages for a training with these options are installed."""
    from drlctl.runtime.host.extras import require

    extras = ["train"]
    if tensorboard:
        extras.append("tensorboard")
    if ray:
        extras.append("ray")
    require(*extras)


def _suggest_command(
    scenario: str, settings: list[str] | None, profile: Path | None, *, is_table: bool
) -> str:
    """The line with the command that tries the new policy in its scenario, without --bundle.

    `is_table` says whether the profile was made from a table of measurements.
    """
    scenario_and_settings = [scenario or "congested", *as_options(settings)]
    if not is_table:
        return f"next: drlctl up {quote(*scenario_and_settings)}"

    # A table has no network to serve, and may lack the tier of a default baseline.
    arguments = [*(["--profile", profile] if profile else []), *scenario_and_settings]
    return f"next: drlctl evaluate --simulated --policy queue-price-tuned {quote(*arguments)}"


def _conclude(
    training: Training,
    results: list[Trained],
    site: MeasuredSite | None,
    next_command: str,
    *,
    release: bool,
    as_json: bool,
) -> None:
    """Print the results, and release the best policy or name it in the next command.

    On a site, that policy is offered only if it beats the one in use. A release takes the tuned
    heuristic instead if that is clearly better.
    """
    from drlctl.workflows.site.site_offer import Offer, choose_offer

    best = min(results, key=lambda trained: trained.scores["learned"])
    if not as_json:
        _print_results(best, results, fine_tune=training.fine_tune)

    if (reproduction := training.profile.reproduction) and reproduction.has_failed:
        note(f"these costs say nothing about the site, because {reproduction.describe()}")

    offer: Offer | None = Offer()
    if site is not None:
        with ProgressLine() as progress:
            offer = choose_offer(site, Path(best.bundle), progress, with_heuristic=release)
    if site is not None and release and offer is not None:
        _release(site, best, offer.policy_spec, as_json=as_json)
    elif as_json:
        _print_json(training, results, None if offer is None else best)
    elif offer is not None:
        if site is None and not training.profile.table:
            print_text(
                f"to deploy it without emulation, run: drlctl up --bundle {quote(best.bundle)}"
            )
        print_text(f"{next_command} --bundle {quote(best.bundle)}")
    else:
        print_text(
            "The new policy is not clearly better than the one in use, so there is nothing to"
            " release."
        )


def _release(site: MeasuredSite, trained: Trained, policy_spec: str, *, as_json: bool) -> None:
    """Release the heuristic, or without one the bundle, and follow the rollout."""
    from drlctl.agents.device.model_policy import ModelPolicy
    from drlctl.agents.learned.bundle import load_bundle
    from drlctl.releases.publishing import publish

    if policy_spec:
        note("the tuned heuristic is clearly the best, so it is released in place of the bundle")
        specs = {site.policy.cost_model.model: policy_spec}
        release, order = publish(site.folder, policy_specs=specs, tell=note)
    else:
        policy = ModelPolicy(load_bundle(Path(trained.bundle)))
        release, order = publish(site.folder, policies=[policy], tell=note)
    note(f"release {release.number}: {release.label}")
    follow_order(site.folder, order, wait=True, as_json=as_json)


def _choose_folder(out: Path, *, resume: bool, overwrite: bool) -> Path:
    """The folder for a training. An earlier result in it is replaced only with `overwrite`."""
    from drlctl.workflows.policy_training import (
        find_free_folder,
        forget_checkpoints,
        has_result,
    )

    if resume:
        if not has_result(out):
            raise typer.BadParameter(
                f"{out} has no training to continue; --out chooses the folder",
                param_hint="--resume",
            )
        return out
    if overwrite:
        forget_checkpoints(out)
        return out
    free = find_free_folder(out)
    if free != out:
        note(f"{out} has an earlier result, so this one goes to {free}")
    return free


def _print_json(training: Training, results: list[Trained], offered: Trained | None) -> None:
    from drlctl.agents.learned.bundle import load_bundle
    from drlctl.envs.simulation.supported import list_unmodelled

    shown = [
        {
            "bundle": one.bundle,
            "digest": load_bundle(Path(one.bundle)).manifest.digest,
            "scores": one.scores,
            "is_offered": one is offered,
            "seconds": one.seconds,
            "not_modelled": list_unmodelled(training.scenario),
        }
        for one in results
    ]
    print_json(shown[0] if len(shown) == 1 else shown)


def _print_results(best: Trained, results: list[Trained], *, fine_tune: bool) -> None:
    from drlctl.agents.learned.bundle import VARIED
    from drlctl.experiments.results.metrics import describe_saving
    from drlctl.runtime.console.terminal import print_grid
    from drlctl.workflows.policy_training import tabulate_seeds

    if len(results) == 1:
        note(f"bundle: {best.bundle}")
        costs = (
            f"learned {best.scores['learned']:.4f}, queue price {best.scores['queue-price']:.4f},"
            f" greedy {best.scores['greedy']:.4f}"
        )
        saving = describe_saving(best.gain_fraction, "the queue price's cost")
        print_text(f"mean cost per request in the simulator: {costs}; learned {saving}")
        if learned := best.scores.get(f"learned{VARIED}"):
            print_text(
                f"with other links and loads: learned {learned:.4f}, queue price"
                f" {best.scores[f'queue-price{VARIED}']:.4f}"
            )
    else:
        print_text("mean cost per request in the simulator")
        print_grid(tabulate_seeds(results))
    if best.scores["learned"] >= best.scores["pretrained"]:
        advice = "a larger -n" if fine_tune else "--fine-tune or a larger -n"
        print_text(
            "That is no better than the pretrained policy, which costs"
            f" {best.scores['pretrained']:.4f}; try {advice}."
        )
