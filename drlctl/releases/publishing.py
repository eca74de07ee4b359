"""The one way to make a release.

The models, policies, configuration and moves that the owner does not change carry over.

`publish` takes these steps under the lock of the site's releases:
    1. find the release to build on, and apply the owner's changes to the configuration
    2. choose whether the release has a canary
    3. copy the new models, and stop if one is clearly worse than the version that it replaces
    4. measure what their partition points reveal, for a privacy limit
    5. choose a policy for each model
    6. sign and write the release, and write the order that the controller takes up

An order tells the controller which release to bring into use, and in which mode: after a `trial`,
`direct`, or `back` as a rollback. A move sends the devices of one edge to another edge. The
pretrained policy is the agent that comes with drlctl.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import asdict, replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.named_policies import NamedPolicy
from drlctl.agents.device.pretrained import (
    follow_prices,
    follow_site_config,
    make_general_policy,
    measure_reference,
)
from drlctl.agents.heuristics.tuned import TUNED_NAMES
from drlctl.agents.own_policies import find_factory, find_heuristic
from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest, store_similarities
from drlctl.runtime.artifacts.release import Release, ReleasedModel, ReleasedMove
from drlctl.runtime.artifacts.version import compute_version
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.core.peers.neighbours import select_sharing
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.energy.radio import compute_wake_cost
from drlctl.runtime.errors import (
    DrlctlError,
    InvalidConfig,
    InvalidInput,
    InvalidRelease,
    describe_unknown_name,
)
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.inference.engine import have_same_outputs
from drlctl.runtime.messages import IDLE_PERIOD_S
from drlctl.runtime.storage.files import copy_files
from drlctl.runtime.storage.measurements import measure_once
from drlctl.site.members import has_members, read_members
from drlctl.site.releases import Order, ReleaseFolder, RolloutMode, read_site_key
from drlctl.site.site_config import (
    apply_settings,
    check_change,
    drop_unreadable_keys,
    format_site_config,
    list_changes,
    list_values,
    name_models,
    parse_site_config,
    read_site_config,
    redact_site_config,
    select_keys,
)

log = logging.getLogger(__name__)

POLICY_KEYS = (
    "objective.*",
    "goals.*",
    "workload.*",
    "lossy.*",
    "codecs",
    "*_factors*",
    "topology.compute_power*",
    "topology.radio*",
    "topology.telemetry_period_s",
    "topology.uplink*",
    "topology.wan*",
)
"""Patterns of the configuration's keys from which policies are made.

If one changes, the released policies are adapted.
"""
TRIED_KEYS = ("queue_factors", "fleet_factors*", "load_factors", "model", "other_models")
"""Patterns of the keys that a canary can judge.

All other keys are the owner's requirements, which apply whatever they cost.
"""
IDLE_BYTES_PER_S = 90
"""The traffic of a device that no budget stops, about 8 MB a day."""
HOW_TO_CHANGE_MODELS = "`drlctl release MODEL` adds one, and --remove takes one away"


def publish(
    site: Path,
    model_dirs: Sequence[Path] = (),
    policies: Sequence[ModelPolicy] = (),
    mode: RolloutMode = "trial",
    removed: Sequence[str] = (),
    *,
    site_config: Scenario | None = None,
    settings: Sequence[str] = (),
    policy_specs: Mapping[str, str] | None = None,
    move: ReleasedMove | None = None,
    force: bool = False,
    tell: Callable[[str], None] = log.info,
) -> tuple[Release, Order]:
    """Make a release, sign it with the site's key, and order its rollout.

    A site's first release is in use when its controller starts.

    The models in `model_dirs` are added or replace other versions, and the `removed` ones go.
    `site_config` replaces the site's, and `settings` then change keys as in `apply_settings`. A
    model without one of `policies` keeps its policy, which follows the new version and
    configuration. `policy_specs` gives models a heuristic, class or agent by name; "" is the
    pretrained policy. With `force`, new versions are not compared with the served ones. `tell`
    gets lines for the owner.

    Raises InvalidConfig, UnknownModel, InvalidBundle if a policy does not fit, InvalidRelease, as
    for a clearly worse version, and NotStored. The site's folder is then as it was.
    """
    key = read_site_key(site)
    folder = ReleaseFolder(site)
    with folder.hold_lock():
        base = _find_base(folder, tell, may_replace=move is None)
        before = read_site_config(site)
        text = change_site_config(before, site_config, settings)
        mode = _choose_mode(
            folder,
            list_changes(before, text),
            mode,
            has_more=bool(model_dirs or policies or policy_specs),
        )
        if site_config is None:
            text = _adopt_training(text, policies)

        models = _merge_models(
            base.models, [folder.add_model(model_dir) for model_dir in model_dirs], removed
        )
        for served, new in _list_replaced(base.models, models):
            _warn_of_signature(folder, served, new, tell)
            if not force:
                _check_not_worse(folder, served, new, tell)

        if before and site_config is not None:
            _check_models(site_config, [one.model for one in models])
        models = tuple(
            _ensure_privacy(folder, model, base, parse_site_config(text), tell) for model in models
        )
        draft = replace(
            base,
            models=models,
            site_config=name_models(_drop_password(text, tell), [one.model for one in models]),
            moves=_merge_moves(base, move),
        )
        _check_speeds(parse_site_config(text).topology, folder.manifest(models[0]).full_reference_s)
        chosen = _choose_policies(folder, base, draft, policies, policy_specs or {}, tell=tell)
        released = {name: folder.add_policy(policy) for name, policy in chosen.items()}
        _check_base(folder, base)
        release = folder.add(replace(draft, policies=released), key).release
        if before:
            for line in list_changes(before, release.site_config).values():
                tell(line)
            _tell_sharing(site, before, release.site_config, tell)
        return release, folder.order(release.number, mode, base.number if before else 0)


def _tell_sharing(site: Path, before: str, after: str, tell: Callable[[str], None]) -> None:
    """Name the devices that will see each other's inputs, if a release changes who they are."""
    patterns = parse_site_config(after).topology.neighbours
    if not has_members(site) or "topology.neighbours" not in list_changes(before, after):
        return

    devices = [one.name for one in read_members(site).machines if one.tier == "device"]
    for pattern in patterns:
        if not select_sharing(devices, [pattern]):
            tell(
                f"warning: no device is called {pattern}; one that joins with that name will share"
            )
    sharing = select_sharing(devices, patterns)
    if len(sharing) > 1:
        tell(f"{', '.join(sharing)} will compute for each other, and see each other's inputs")


def serves_network(site: Path, model_dir: Path) -> bool:
    """Whether the site already serves this model with the same network and preprocessing.

    The model may have other samples, and so other variants.
    """
    folder = ReleaseFolder(site)
    manifest = load_manifest(model_dir)
    number = folder.find_present()
    released = folder.read(number).release.models if number else ()
    model = next((one for one in released if one.model == manifest.model), None)
    if model is None:
        return False

    served = folder.manifest(model)
    if served.images is not None and not _preprocess_alike(manifest, served):
        return False
    if manifest.source_hash or served.source_hash:
        return manifest.source_hash == served.source_hash
    # A network from PyTorch has no such hash.
    is_comparable = manifest.inputs == served.inputs
    return is_comparable and have_same_outputs(folder.get_model_dir(model), model_dir)


def _preprocess_alike(one: Manifest, other: Manifest) -> bool:
    """Whether both models take image files, and turn them into the same tensors."""
    if one.images is None or other.images is None:
        return False
    return compute_version(one.images) == compute_version(other.images)


def assign_policy_spec(target: str, site: Path, model_dirs: Sequence[Path]) -> dict[str, str]:
    """Turn the value of --policy into the `policy_specs` of `publish`.

    It applies to the models in `model_dirs`, or else to all models of the site. A tuned heuristic
    does not get its constants here. No file of the user is run.

    Raises InvalidInput for an unknown name or a missing file.
    """
    if not target:
        return {}
    policy_spec = identify_code(target)
    if policy_spec == "pretrained":
        policy_spec = ""
    elif policy_spec == target and ":" not in target and target not in TUNED_NAMES:
        find_factory(target)  # only to raise for an unknown name
    models = [load_manifest(model_dir).model for model_dir in model_dirs]
    return dict.fromkeys(models or parse_site_config(read_site_config(site)).models, policy_spec)


def change_site_config(before: str, site_config: Scenario | None, settings: Sequence[str]) -> str:
    """The text of a configuration after the owner's change.

    `before` is empty for a new site. Raises InvalidConfig.
    """
    if any(setting.strip().startswith(("model", "other_models")) for setting in settings):
        raise InvalidConfig(f"--set cannot change a site's models; {HOW_TO_CHANGE_MODELS}")
    given = before if site_config is None else format_site_config(site_config)
    after = apply_settings(given, settings)
    before = drop_unreadable_keys(before, after)
    check_change(before or given, after)
    shortfall = _describe_shortfall(parse_site_config(after))
    if shortfall and shortfall != _describe_shortfall(parse_site_config(before)):
        raise InvalidConfig(shortfall)
    return after


def _drop_password(site_config: str, tell: Callable[[str], None]) -> str:
    """The configuration without a password that the site has had since version 0.4."""
    redacted = redact_site_config(site_config)
    if redacted != site_config:
        tell(
            "warning: every machine gets the site's configuration, so site.traces_url loses its"
            " password; give each device the whole URL in OTEL_EXPORTER_OTLP_TRACES_ENDPOINT, and"
            " change the password, which earlier releases still have"
        )
    return redacted


def _describe_shortfall(scenario: Scenario) -> str:
    """Why even an almost idle device cannot keep one of the budgets; else empty."""
    goals = scenario.goals
    least_bytes = IDLE_BYTES_PER_S * goals.period_s
    if (goals.traffic_bytes or least_bytes) < least_bytes:
        return (
            f"a traffic budget of {goals.traffic_bytes:,.0f} bytes cannot be kept, because"
            f" heartbeats and reports alone take about {least_bytes:,.0f} bytes in its period; give"
            " a larger one, such as --traffic 2GB"
        )

    _, heartbeat_joules = compute_wake_cost(
        scenario.topology.radio_power.radio_states, IDLE_PERIOD_S
    )
    compute_joules = scenario.topology.compute_power.compute_above_idle_joules(
        goals.period_s / 86_400
    )
    least_joules = compute_joules + heartbeat_joules * goals.period_s / IDLE_PERIOD_S
    if (goals.energy_joules or least_joules) < least_joules:
        return (
            f"an energy budget of {goals.energy_joules:,g} J cannot be kept, because heartbeats and"
            f" one second of inference a day take {least_joules:,g} J in its period; give a larger"
            " one, such as --energy 500Wh"
        )
    return ""


def _find_base(folder: ReleaseFolder, tell: Callable[[str], None], *, may_replace: bool) -> Release:
    """The release that the next one builds on.

    That is the last one ordered. If that one still needs a canary, it is the one in use.

    `may_replace`: whether the new release may end that canary. If not, a pending canary raises
    InvalidRelease.
    """
    present = folder.find_present()
    if not present:
        return Release(number=1, models=(), policies={})

    coming, mode = folder.coming()  # the release that is ordered or on canary; 0 for none
    if coming in (0, present):
        return folder.read(present).release
    if mode != "trial":
        return folder.read(coming).release
    if not may_replace:
        raise InvalidRelease(
            f"release {coming} is being rolled out: wait for it to finish, or withdraw it with"
            " `drlctl rollback`"
        )

    tell(
        f"this ends the canary of release {coming}: release its models and policies again if you"
        " want them"
    )
    return folder.read(present).release


def _check_base(folder: ReleaseFolder, base: Release) -> None:
    """Raise InvalidRelease if a rollout has ended since `_find_base`, and so changed its result.

    The new release would undo one that has just passed its canary, or bring a failed one back.
    """
    now = _find_base(folder, lambda _: None, may_replace=True)
    if now.number != base.number:
        raise InvalidRelease(
            f"this release was prepared from release {base.number}, but the site now has release"
            f" {now.number}; nothing has changed, so run the command again"
        )


def _choose_mode(
    folder: ReleaseFolder, changes: dict[str, str], mode: RolloutMode, *, has_more: bool
) -> RolloutMode:
    """Choose how to roll out a release.

    A failed canary must undo neither an owner's requirement nor an earlier, pending order.

    `has_more`: whether the release has models or policies, which should have their canary.
    """
    in_use = folder.state().view.present
    if mode != "trial" or not in_use:
        return mode

    coming, coming_mode = folder.coming()
    # `untried` names what must come into use without a canary.
    untried = sorted(changes.keys() - select_keys(changes, TRIED_KEYS))
    if coming not in (0, in_use) and coming_mode != "trial":
        untried.append(f"release {coming}")
    if not untried:
        return mode
    if has_more:
        raise InvalidRelease(
            f"{untried[0]} has no canary; release the rest when that is in use, or give --no-canary"
        )
    return "direct"


def _adopt_training(site_config: str, policies: Sequence[ModelPolicy]) -> str:
    """Add the objective's weights that these policies were trained for to the configuration.

    Weights that the owner has set stay.
    """
    weights = {
        f"objective.{name}": value
        for policy in policies
        for name, value in asdict(policy.cost_model.objective).items()
    }
    given = list_values(site_config)
    return apply_settings(
        site_config, [f"{key}={value}" for key, value in weights.items() if key not in given]
    )


def _merge_models(
    kept: Sequence[ReleasedModel], added: Sequence[ReleasedModel], removed: Sequence[str]
) -> tuple[ReleasedModel, ...]:
    if len({one.model for one in added}) < len(added):
        raise InvalidRelease(
            f"a release has one version of each model, got {', '.join(one.model for one in added)}"
        )

    models = {one.model: one for one in kept}
    for name in removed:
        if models.pop(name, None) is None:
            raise InvalidRelease(describe_unknown_name("model of the site", name, list(models)))

    models |= {one.model: one for one in added}
    if not models:
        raise InvalidRelease("a release needs a model, and this one would have none")
    return tuple(models.values())


def _list_replaced(
    before: Sequence[ReleasedModel], after: Sequence[ReleasedModel]
) -> list[tuple[ReleasedModel, ReleasedModel]]:
    """The old and the new version of each model whose version changes."""
    return [
        (old, new)
        for old in before
        for new in after
        if old.model == new.model and old.version != new.version
    ]


def _check_not_worse(
    folder: ReleaseFolder, served: ReleasedModel, new: ReleasedModel, tell: Callable[[str], None]
) -> None:
    """Raise InvalidRelease if the new version is clearly worse on the stored examples."""
    from drlctl.releases.versions.verdict import compare_versions  # it imports scipy

    tell(f"comparing the new version of {new.model} with the served one")
    finding = compare_versions(folder.get_model_dir(served), folder.get_model_dir(new))
    text = f"the new version of {new.model} {finding.text}"
    if finding.is_worse:
        raise InvalidRelease(
            f"{text}; check its weights, classes and preprocessing, or repeat the command with"
            " --force to release it anyway"
        )
    tell(text)


def _warn_of_signature(
    folder: ReleaseFolder, served: ReleasedModel, new: ReleasedModel, tell: Callable[[str], None]
) -> None:
    before, after = (_describe_signature(folder, model) for model in (served, new))
    if before and after != before:
        tell(
            f"warning: the signature of {new.model} changes from {before} to {after}; update the"
            " clients that use tensors"
        )


def _describe_signature(folder: ReleaseFolder, model: ReleasedModel) -> str:
    """The names, types and shapes of a model's inputs and outputs.

    The result is empty for a damaged model, which a release may replace.
    """
    try:
        manifest = folder.manifest(model)
    except DrlctlError:
        return ""
    sides = (manifest.own_inputs or manifest.input_types, manifest.output_types)
    return " -> ".join(", ".join(f"{tensor.name}: {tensor}" for tensor in side) for side in sides)


def _check_models(site_config: Scenario, models: Sequence[str]) -> None:
    """Raise InvalidConfig unless a scenario names the site's models, or none.

    An outdated file must not remove a newer model.
    """
    if set(site_config.models) not in (set(models), {parse_site_config("").model}):
        raise InvalidConfig(
            f"the scenario has the models {', '.join(site_config.models)}, but the site"
            f" {', '.join(models)}; {HOW_TO_CHANGE_MODELS}"
        )


def _check_speeds(topology: Topology, full_model_s: float) -> None:
    """Raise InvalidConfig if a node would be emulated as faster than its host.

    It could neither start nor follow a rollback.
    """
    for usual, groups in ((topology.device, topology.devices), (topology.edge, topology.edges)):
        for name, group in groups.items():
            if usual.compute_slowdown(full_model_s) * group.time_factor < 1:
                raise InvalidConfig(
                    f"{name} cannot be emulated as faster than its host; raise its time_factor, got"
                    f" {group.time_factor}"
                )


def _ensure_privacy(
    folder: ReleaseFolder,
    model: ReleasedModel,
    base: Release,
    scenario: Scenario,
    tell: Callable[[str], None],
) -> ReleasedModel:
    """The model, with privacy measurements of its allowed variants if they are needed.

    They are needed if the site has a privacy limit, or if the model's last version had them.

    Other weights reveal other things, so a version never takes the measurements of another.
    """

    def is_measured(one: ReleasedModel) -> bool:
        try:
            manifest = folder.manifest(one)
        except DrlctlError:  # a release may replace a damaged or outdated model
            return False
        return any(info.reconstruction_ssim for info in manifest.variants.values())

    measured = {
        one.version: one
        for one in (*base.models, model)
        if one.model == model.model and is_measured(one)
    }
    # Nothing may leave the device, or everything.
    if not measured and scenario.workload.max_similarity in (0, 1):
        return model
    model = measured.get(model.version, model)
    manifest = folder.manifest(model)
    missing = [
        name
        for name in manifest.list_allowed_variants(scenario.allowance, "edge")
        if not manifest.variants[name].reconstruction_ssim
    ]
    if not missing:
        return model

    model_dir = folder.get_model_dir(model)
    try:
        similarities = measure_once(
            ("privacy", SOFTWARE_VERSION, manifest, missing),
            dict[str, tuple[float, ...]],
            lambda: _attack(model.model, model_dir, missing, tell),
        )
    except DrlctlError as exc:
        tell(
            f"under a privacy limit, {model.model} stays on the devices, because its partition"
            f" points cannot be measured: {exc}"
        )
        return model

    with TemporaryDirectory(prefix="drlctl-") as name:
        copy = Path(name) / "model"
        copy_files(model_dir, copy)
        store_similarities(copy, similarities)
        return folder.add_model(copy)


def _attack(
    model: str, model_dir: Path, variants: Sequence[str], tell: Callable[[str], None]
) -> dict[str, tuple[float, ...]]:
    """For each variant, how well an image can be reconstructed at each partition point."""
    from drlctl.releases.privacy import attack_model  # it imports torch

    tell(f"measuring how much the partition points of {model} reveal; this may take minutes, once")
    return attack_model(model_dir, lambda *_: None, variants=variants).similarities


def _merge_moves(base: Release, move: ReleasedMove | None) -> tuple[ReleasedMove, ...]:
    """The moves of the next release.

    A new move ends each earlier move away from its source or its target.
    """
    if move is None:
        return base.moves
    return (*(one for one in base.moves if one.source not in (move.source, move.target)), move)


def _choose_policies(
    folder: ReleaseFolder,
    base: Release,
    draft: Release,
    policies: Sequence[ModelPolicy],
    policy_specs: Mapping[str, str],
    *,
    tell: Callable[[str], None],
) -> dict[str, ModelPolicy]:
    """A policy for each model of the draft, which keeps to the draft's configuration."""
    given = {policy.cost_model.model: policy for policy in policies}
    if unknown := {*given, *policy_specs} - draft.versions.keys():
        raise InvalidRelease(
            f"the policy is for model {min(unknown)!r}, but the release has"
            f" {', '.join(draft.versions)}"
        )

    scenario = parse_site_config(draft.site_config)
    scenario.lossy.check_techniques(
        {name for model in draft.models for name in folder.manifest(model).variants}
    )
    changes = list_changes(base.site_config, draft.site_config)
    has_new_settings = bool(select_keys(changes, POLICY_KEYS))

    chosen = {}
    for model in draft.models:
        name = model.model
        manifest = folder.manifest(model)
        if name in given:
            policy = _adapt_given_policy(given[name], manifest, scenario, tell)
        elif name in policy_specs:
            policy = _make_policy(folder, model, scenario, policy_specs[name])
        else:
            policy = _carry_policy_over(
                folder, base, model, scenario, tell, has_new_settings=has_new_settings
            )

        policy.bundle.check_built(manifest)
        _check_heuristic(policy)
        chosen[name] = policy
    return chosen


def _adapt_given_policy(
    given: ModelPolicy, manifest: Manifest, scenario: Scenario, tell: Callable[[str], None]
) -> ModelPolicy:
    """The owner's policy with the site's prices. Warns if the site forbids some of its actions."""
    policy = follow_prices(given, scenario, tell)
    decisions = policy.cost_model.decisions
    if not all(scenario.allowance.allows(manifest, decision) for decision in decisions):
        tell(
            f"the policy for {given.cost_model.model} has lossy actions that the site's"
            " configuration does not allow, so devices leave them out"
        )
    return policy


def _make_policy(
    folder: ReleaseFolder, model: ReleasedModel, scenario: Scenario, policy_spec: str
) -> ModelPolicy:
    """Set up a heuristic, class or agent for a model; for an empty name, the pretrained policy."""
    reference = measure_reference(folder.get_model_dir(model), scenario, policy_spec)
    return make_general_policy(reference, scenario, policy_spec)


def _carry_policy_over(
    folder: ReleaseFolder,
    base: Release,
    model: ReleasedModel,
    scenario: Scenario,
    tell: Callable[[str], None],
    *,
    has_new_settings: bool,
) -> ModelPolicy:
    """The policy that a model has in `base`, adapted to a new version or to new settings.

    A policy that no longer loads is set up anew, and a new model gets the pretrained policy.
    """
    name = model.model
    kept = _find_kept_policy(folder, base, name, tell)
    if kept is None:
        policy_spec = base.policies[name].policy_spec if name in base.policies else ""
        return _make_policy(folder, model, scenario, policy_spec)

    is_tied_to_version = bool(kept.cost_model.model_version)  # without a version, it fits all
    if has_new_settings or (is_tied_to_version and model not in base.models):
        reference = measure_reference(folder.get_model_dir(model), scenario, kept.policy_spec)
        return follow_site_config(kept, reference, scenario, tell)
    return kept


def _find_kept_policy(
    folder: ReleaseFolder, base: Release, model: str, tell: Callable[[str], None]
) -> ModelPolicy | None:
    """The policy that a model has so far; None if it has none that still loads."""
    if model not in base.policies:
        return None
    try:
        return folder.policy(base, model)
    except DrlctlError:
        successor = base.policies[model].policy_spec or "the pretrained policy"
        tell(
            f"warning: the released policy for {model} no longer loads, so {successor} is set up"
            " anew"
        )
        return None


def _check_heuristic(policy: ModelPolicy) -> None:
    """Raise InvalidRelease if the site's limits leave a named heuristic no decision.

    Only devices run a class or an agent.
    """
    if find_heuristic(policy.policy_spec) is None:
        return
    try:
        NamedPolicy(policy.policy_spec, policy.cost_model, policy.bundle.manifest.cost_model)
    except InvalidInput as exc:
        raise InvalidRelease(
            f"{exc.__cause__}; give another policy, such as `--policy pretrained --no-canary`"
        ) from exc
