"""Scenarios: topology, links, workload, model and objective of one problem, as a TOML file."""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from drlctl.envs.job_config import JobConfig, check_beside
from drlctl.envs.lossy import DEFAULT_CODECS, LossyConfig
from drlctl.envs.migrations import migrate_scenario
from drlctl.envs.objective import Objective
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig, compute_mean_rate_per_s
from drlctl.runtime.artifacts.losses import CONFIDENT_EXITS, Allowance
from drlctl.runtime.config.parsing import (
    Config,
    DerivedNames,
    FilePath,
    decode_config,
    list_named_files,
    load_toml,
    locate_files,
    parse_setting,
)
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.core.topology import UNPROFILED_KEYS, UNPROFILED_TIER_KEYS, Topology
from drlctl.runtime.errors import InvalidConfig, describe_unknown_name
from drlctl.runtime.host.passwords import redact_url
from drlctl.runtime.messages import TIERS, FitJob
from drlctl.runtime.messages.common import AtLeastOne, Count, Fraction, NotNegative
from drlctl.runtime.messages.goals import NO_GOALS, DeviceGoals, Goals
from drlctl.runtime.training.access import check_file, check_files, list_allowed_names
from drlctl.runtime.transport.codecs import find_codec, is_for_images, is_for_video
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.video import CAMERA

SCENARIO_DIR = Path(__file__).parent / "scenarios"

_LOADS = ("workload", "background")
LONGER_KEYS = (
    *(f"topology.{tier}.full_model_s" for tier in TIERS),
    *(f"{load}.{name}" for load in _LOADS for name in ("calm_s", "burst_s")),
    "workload.deadline_s",
    "workload.timeout_s",
)
"""The keys that `Scenario.stretch` multiplies by its factor."""
SMALLER_KEYS = (
    *(f"{load}.{name}" for load in _LOADS for name in ("rate_per_s", "burst_rate_per_s")),
    "objective.latency_per_s",
    "objective.energy_per_joule",
)
"""The keys that it divides by its factor."""
SOFT_SLO_KEY = "workload.soft_slo"


class Techniques(NamedTuple):
    """The options that a scenario gives decisions, besides partition points, exits and variants."""

    codecs: tuple[str, ...] = ("identity",)
    """For the tensors on the links, beginning with `identity`."""
    image_codecs: tuple[str, ...] = DEFAULT_CODECS
    early_exit: bool = False
    """Whether a request may leave the network at the first exit that is confident enough."""


NO_TECHNIQUES = Techniques()


class TrainingConfig(Config, kw_only=True):
    """The agent's training: its length, parallel environments and hyperparameters."""

    timesteps: AtLeastOne | None = None
    """Steps of `drlctl train`.

    Default: 200,000, or 1,000,000 with a [job] in the compiled simulator.
    """
    num_envs: AtLeastOne | None = None
    """Simulated environments that are stepped together during training.

    Default: 128, or 64 for fewer than 150,000 steps.
    """
    varied_share: Fraction = 0.5
    """Domain randomisation: share of training episodes with varied bandwidth, delay, loss and load.

    With 0, any other link is drift.
    """
    settings: dict[str, Any] = {}
    """Hyperparameter overrides, such as `learning_rate`. An unknown name lists all."""


class EvaluationConfig(Config, kw_only=True):
    """The episodes in which policies are compared."""

    seeds: Annotated[tuple[int, ...], msgspec.Meta(min_length=1)] = (1001, 1002, 1003)
    """One live episode per policy is run for each seed. All policies receive the same requests."""
    num_requests: AtLeastOne = 200
    """Requests in an episode."""
    keep_awake: bool | None = None
    """Whether idle-priority processes keep the CPUs busy during measurements.

    Default: only on a virtual machine.
    """
    max_repeats: Count = 6
    """Most episodes that may be repeated because of steal time.

    0 also disables the repetition of a disturbed profile.
    """


QueueFactors = tuple[NotNegative, NotNegative, NotNegative]
"""Factors of the queue price for device, uplink and edge (agents/heuristics/queue_price.py)."""
USUAL_QUEUE_FACTORS: QueueFactors = (1.3, 0.25, 3.0)
"""Factors without tuning.

They were fitted together with the constants in envs/cost/delay_price.py.
"""
LoadFactors = tuple[
    NotNegative, NotNegative, NotNegative, NotNegative, NotNegative, NotNegative, NotNegative
]
"""The seven constants of the extended queue price.

The first three are the misses that it pays for a deadline's time on device, uplink and edge. The
next three are the same for each request in flight. The last is the weight of a predicted miss,
which is neutral at 1.
"""


class FleetFactors(Config):
    """Factors of the queue price for devices that share servers."""

    edge: NotNegative = 10.0
    """Factor on the time by which a request delays the jobs of other devices on the edge."""
    wan: NotNegative = 10.0
    """Factor on the time by which a request delays other devices' jobs on the edge-cloud link."""
    cloud: NotNegative = 15.0
    """Factor on the time by which a request delays the jobs of other devices in the cloud."""
    margin: NotNegative = 0.06
    """Safety margin of offloaded requests, as a share of the deadline.

    A request pays for the risk of a miss if it is expected to end within about this margin.
    """
    first_margin: NotNegative = 0.0
    """Extra margin for about the first ten requests of a device.

    It is needed because no price has risen yet if all devices start together. It grows with the
    request rate of the other devices.
    """


class SiteConfig(Config, kw_only=True):
    """Services of the machines of a site. Simulators and environments have none."""

    discovery: bool = False
    """Whether edges announce themselves by mDNS.

    Devices then find them at new addresses without the controller. Both need the extra `mdns`.
    """
    traces_url: Annotated[str, msgspec.Meta(pattern=r"^(https?://.+)?$")] = ""
    """Collector to which each device sends OpenTelemetry traces (OTLP over HTTP).

    An example is http://127.0.0.1:4318. It takes no password. Devices need the extra `otel`.
    Default: no traces.
    """
    max_traces_per_s: AtLeastOne = 5
    """Maximum traces per second and device: failed requests first, then the slowest."""
    max_drift: Annotated[float, msgspec.Meta(gt=1, le=1e9)] = 2.0
    """Ratio of measured to expected times at which a trained policy is replaced.

    The queue-price heuristic then takes over. 1e9 stands for never.
    """


class Scenario(Config, kw_only=True):
    """The definition of one problem: its machines, links, workload, model and objective.

    The fields are the keys of a scenario file (docs/reference/scenario.md). Get a scenario from
    `load_scenario`. It is immutable, so methods that change it return a copy.

    Raises:
        ValueError: A value is invalid, or values contradict each other.
        InvalidDecision: A codec does not exist.

    Example:
        >>> import drlctl
        >>> scenario = drlctl.load_scenario("congested")
        >>> scenario.model, scenario.workload.deadline_s
        ('digits-cnn', 0.2)
        >>> scenario.stretch(2).workload.deadline_s
        0.4
    """

    name: str
    """Name of the scenario in tables, reports and bundles."""
    description: str = ""
    """One sentence for reports."""
    model: str = "digits-cnn"
    """Model that the requests use.

    A built-in scenario's times hold for it, and are stretched for a slower model.
    """
    profile: FilePath = ""
    """Profile of the machines that the scenario is for, as `drlctl profile --site` writes it.

    Default: any that fits the model.
    """
    other_models: tuple[str, ...] = ()
    """Further models that the same nodes serve."""
    codecs: tuple[str, ...] = DEFAULT_CODECS
    """Codecs that a decision may choose for the links, if lossless or allowed by `[lossy]`.

    Images can be avif, jpeg or webp with a quality of 1 to 100, and `webp30/2` also halves both
    sides. The default gives way to jpeg90, jpeg75, webp75 and webp30 if `models add` tested them.
    Otherwise, a site replaces it by jpeg75 and webp30.
    The frames of a video also have `camera`, unless you give a list without it.
    """
    topology: Topology = Topology()
    """Machines, links and energy model."""
    workload: WorkloadConfig = WorkloadConfig()
    """Requests of each device."""
    background: BackgroundConfig = BackgroundConfig()
    """Requests that other users send to the edge."""
    goals: Goals = NO_GOALS
    """Target SLO attainment, and budgets."""
    lossy: LossyConfig = LossyConfig()
    """Techniques that may change a prediction."""
    objective: Objective = Objective()
    """Weights of the cost, which policies minimise within the goals."""
    queue_factors: QueueFactors | None = None
    """Factors of the queue price for device, uplink and edge.

    If absent, `drlctl evaluate` finds them in the simulator.
    """
    fleet_factors: FleetFactors | None = None
    """Factors of the queue price for devices that share servers.

    They are tuned with `queue_factors`, unless either is set.
    """
    load_factors: LoadFactors | None = None
    """Seven constants that turn the queue price into the extended queue price.

    They are tuned with `queue_factors`, and kept if they save cost.
    """
    fit: FitJob = FitJob()
    """Training job of `drlctl fit`. There are as many devices as the job has clients."""
    job: JobConfig | None = None
    """If present, the `[fit]` job trains on the nodes while they serve requests."""
    training: TrainingConfig = TrainingConfig()
    """Training of the policy."""
    evaluation: EvaluationConfig = EvaluationConfig()
    """Live comparison of policies."""
    site: SiteConfig = SiteConfig()
    """Discovery and traces."""
    fixed_keys: DerivedNames = ()
    """The keys that the user has set, so that `stretch` and `soften_slo` leave them alone."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(set(self.codecs)) != len(self.codecs):
            raise ValueError(f"codecs must have no name twice, got {list(self.codecs)}")

        for name in self.codecs:
            find_codec(name)
        if self.job is not None:
            check_beside(self.job, self.fit)
            self._check_topology_for_job()

    def _check_topology_for_job(self) -> None:
        """Raise ValueError for a topology on which no job can train beside the requests."""
        topology = self.topology
        if topology.num_devices > 1:
            raise ValueError(
                "a scenario with [job] has one device with requests, got topology.num_devices"
                f" = {topology.num_devices}; set it to 1, or remove [job]"
            )

        has_choice_of_routes = topology.cloud_uplink or topology.routing not in ("price", "home")
        if topology.has_named_nodes or has_choice_of_routes:
            raise ValueError(
                "a scenario with [job] has the usual machines and no choice of routes; remove"
                " topology.devices, edges, cloud_uplink and routing"
            )

    def check_usual_nodes(self, work: str) -> None:
        """Check that the scenario names no nodes of its own.

        Args:
            work: The name of the work that would ignore such nodes, for the error message.

        Raises:
            InvalidConfig: The scenario has `[topology.devices]` or `[topology.edges]`.
        """
        if self.topology.has_named_nodes:
            names = ", ".join((*self.topology.devices, *self.topology.edges))
            raise InvalidConfig(
                f"{work} needs the usual machines of the tiers, but scenario {self.name!r} names"
                f" {names}; use one without [topology.devices] and [topology.edges]"
            )

    @property
    def argument(self) -> str:
        """The word for it in an advised command. A scenario does not know its own file."""
        return self.name if self.name in list_shipped_scenarios() else "SCENARIO.toml"

    @property
    def allowance(self) -> Allowance:
        """The lossy techniques that the scenario allows."""
        return self.lossy.allowance

    @property
    def forbids_camera(self) -> bool:
        """Whether a camera's own packets must stay on the device."""
        return self.codecs != DEFAULT_CODECS and CAMERA not in self.codecs

    @property
    def techniques(self) -> Techniques:
        """The options of its decisions.

        They include confidence-based exits only if [lossy] names them.
        """
        named = [name for name in self.codecs if name not in ("identity", CAMERA, COMPACT)]
        for_images = tuple(name for name in named if is_for_images(name) or is_for_video(name))
        for_tensors = (name for name in named if name not in for_images)
        return Techniques(
            ("identity", *for_tensors), for_images, early_exit=CONFIDENT_EXITS in self.lossy.named
        )

    @property
    def device_goals(self) -> DeviceGoals:
        """The goals with the limit on degraded responses."""
        under_pressure = self.lossy.under_pressure
        degrade = None if under_pressure is None else bool(under_pressure)
        return DeviceGoals(**asdict(self.goals), degrade=degrade, max_degraded=self.lossy.max_share)

    @property
    def episode_goals(self) -> DeviceGoals:
        """The goals of an episode.

        An episode that is shorter than the goals' period gets a proportional share of the budgets.
        """
        goals = self.device_goals
        episode_s = self.workload.num_requests / compute_mean_rate_per_s(self.workload)
        share = min(episode_s / goals.period_s, 1.0)
        budgets = {
            name: share * limit
            for name in ("traffic_bytes", "energy_joules")
            if (limit := getattr(goals, name))
        }
        return replace(goals, period_s=share * goals.period_s, **budgets)

    @property
    def episode_limits(self) -> RequestLimits:
        """The limits of a device during an episode."""
        return RequestLimits(
            max_similarity=self.workload.max_similarity,
            allowance=self.allowance,
            goals=self.episode_goals,
            forbids_camera=self.forbids_camera,
        )

    @property
    def num_devices(self) -> int:
        """Number of device nodes.

        With [job] there is one for each client of the job, and the first receives the requests.
        """
        if self.job is None:
            return self.topology.num_devices
        return self.fit.data.num_clients

    @property
    def num_requests(self) -> int:
        """Number of requests in an episode, of all devices."""
        return self.topology.num_devices * self.workload.num_requests

    def scale_episodes(self, num_episodes: int) -> int:
        """Scale a number of episodes for one device to this scenario's number of devices.

        As a rule of thumb, it divides by the square root of the number of devices.

        Args:
            num_episodes: The number of episodes that one device would need.

        Returns:
            The scaled number, rounded up. Scaling never takes it below 2.
        """
        scaled = math.ceil(num_episodes / math.sqrt(self.topology.num_devices))
        return max(min(num_episodes, 2), scaled)

    @property
    def trains_its_model(self) -> bool:
        """Whether a job beside the requests trains the model that answers them."""
        return self.job is not None and self.fit.model == self.model

    @property
    def models(self) -> tuple[str, ...]:
        """All models that the nodes serve, beginning with the workload's."""
        return (self.model, *self.other_models)

    def replace_model(self, model: str) -> Scenario:
        """Make a copy whose requests go to another model.

        Args:
            model: The name of that model.

        Returns:
            The scenario with this `model`, which is removed from `other_models`.
        """
        others = tuple(name for name in self.other_models if name != model)
        return replace(self, model=model, other_models=others)

    def soften_slo(self) -> Scenario:
        """Make a copy with a site's kind of SLO, unless your own file or `settings` choose one.

        That kind is soft, if the timeout is longer than the SLO.

        Example:
            >>> import drlctl
            >>> drlctl.load_scenario("congested").soften_slo().workload.soft_slo
            True
        """
        workload = self.workload
        if SOFT_SLO_KEY in self.fixed_keys or workload.timeout_s <= workload.deadline_s:
            return self
        return replace(self, workload=replace(workload, soft_slo=True))

    def stretch(self, factor: float) -> Scenario:
        """Make a copy for a slower model.

        Args:
            factor: How many times as long the model takes on every tier whose speed is given.

        Returns:
            A scenario whose periods and deadlines are longer by this factor. Its rates, and its
            costs per second and per joule, are smaller by it. Links stay as they are,
            and so do the values that your own file or `settings` have set.
        """
        if factor == 1:
            return self

        kept = set(self.fixed_keys)
        if not self.workload.soft_slo:  # only then do episodes have a timeout
            kept.add("workload.timeout_s")

        def stretch_table[Table: Config](name: str, table: Table) -> Table:
            changes = {}
            for field, value in asdict(table).items():
                key = f"{name}.{field}"
                if key in kept or value is None:
                    continue
                if key in LONGER_KEYS:
                    changes[field] = value * factor
                elif key in SMALLER_KEYS:
                    changes[field] = value / factor
            return replace(table, **changes)

        topology = self.topology
        tiers = {tier: stretch_table(f"topology.{tier}", topology.tier(tier)) for tier in TIERS}
        if topology.stretch != 1:  # results mention it, so it must include this factor
            topology = replace(topology, stretch=topology.stretch * factor)
        return replace(
            self,
            topology=replace(topology, **tiers),
            workload=stretch_table("workload", self.workload),
            background=stretch_table("background", self.background),
            objective=stretch_table("objective", self.objective),
        )

    def replace_fit(self, job: FitJob) -> Scenario:
        """Make a copy with another training job.

        Args:
            job: The job, as in the table `[fit]`.

        Returns:
            The scenario with this job as its `fit`.
        """
        return replace(self, fit=job)

    def hash_topology(self) -> str:
        """Hash the settings that a profile's measurements depend on: model, topology and codecs.

        Settings of caches, filters and further edges do not count, because profiles are measured
        without them.

        Returns:
            The SHA-256 digest, in hexadecimal.
        """
        techniques = self.techniques
        codecs = []
        if techniques.codecs != NO_TECHNIQUES.codecs:
            codecs.append(techniques.codecs)
        if techniques.image_codecs != NO_TECHNIQUES.image_codecs:
            codecs.append(techniques.image_codecs)

        data = msgspec.json.encode([self.model, _select_profiled_settings(self.topology), *codecs])
        return hashlib.sha256(data).hexdigest()


def _select_profiled_settings(topology: Topology) -> dict[str, Any]:
    """Return the topology as plain data, without what a profile does not depend on."""
    settings: dict[str, Any] = msgspec.to_builtins(topology, order="deterministic")
    for tier in TIERS:  # a profile has the costs of one request alone
        for name in UNPROFILED_TIER_KEYS:
            del settings[tier][name]
        # No measurement reaches higher limits.
        settings[tier]["max_waiting"] = min(settings[tier]["max_waiting"], 256)

    settings["max_in_flight"] = min(settings["max_in_flight"], 32)
    for name in UNPROFILED_KEYS:
        del settings[name]

    for link in ("uplink", "wan"):
        del settings[link]["loss"]
        for rate in (settings[link]["rate"], settings[link]["down_rate"]):
            if "path" in rate:
                # The digest must not depend on the folder.
                rate["path"] = Path(rate["path"]).name
                del rate["from_start"]
    return settings


def load_scenario(
    name_or_path: str | Path, allow: Iterable[str] = (), *, settings: Sequence[str] | None = None
) -> Scenario:
    """Load a built-in scenario by name, or a TOML file by path.

    Paths in a file are relative to its folder. With `extends = "congested"`, a file needs only the
    keys that differ from this built-in scenario. `extends = "base.toml"` does the same with another
    file.

    A file may come from somebody else. So it can use only files in its own folder, and those that
    `allow` or the environment variable DRLCTL_ALLOW names.

    Args:
        name_or_path: The name of a built-in scenario, or the path of a TOML file.
        allow: Further files and folders that the scenario may use.
        settings: Changes such as `workload.rate_per_s=20`, as `--set` takes them. The last change
            of a key counts. They may name any file, relative to the current folder.

    Returns:
        The scenario, with the settings applied.

    Raises:
        InvalidConfig: The scenario does not exist, or a key is wrong. The message names the key and
            the allowed values.
        NotAllowed: The scenario uses a file that it may not use.

    Example:
        >>> import drlctl
        >>> scenario = drlctl.load_scenario("congested", settings=["workload.deadline_s=300ms"])
        >>> scenario.workload.deadline_s
        0.3
    """
    text = str(name_or_path)
    if text in list_shipped_scenarios():
        return override_settings(decode_scenario(_load_shipped(text), f"scenario {text}"), settings)

    path = Path(text)
    if path.suffix != ".toml" and not path.exists():
        raise InvalidConfig(
            f"{describe_unknown_name('scenario', text, list_shipped_scenarios())}; or give the path"
            " of a .toml file"
        )

    allowed = list_allowed_names([*allow, str(SCENARIO_DIR), str(path.parent)])
    return override_settings(_load_file(path, allowed, ()), settings)


def _load_file(path: Path, allowed: Sequence[str], extending: Sequence[Path]) -> Scenario:
    """Load a user's file. `extending` are the files that have led to it, in their order."""
    origin = str(path)
    own_tables = migrate_scenario(load_toml(path))
    name = own_tables.get("extends")
    if isinstance(name, str) and name.endswith(".toml"):
        base = _load_base(name, path, allowed, extending)
        del own_tables["extends"]
        scenario = _apply_changes(base, [own_tables], origin)
        allowed = [*allowed, *list_named_files(base)]  # they have been checked
    else:
        tables = extend_tables(own_tables, origin, "; or give the path of a .toml file")
        scenario = _fix_keys(decode_scenario(tables, origin), own_tables)

    scenario = locate_files(scenario, path.parent)
    check_files(scenario, allowed, path)
    return scenario


def _load_base(
    name: str, path: Path, allowed: Sequence[str], extending: Sequence[Path]
) -> Scenario:
    """Load the file `name`, which the file `path` extends."""
    base = path.parent / name
    if not os.path.isfile(base):
        raise InvalidConfig(
            f"{path}: extends: there is no file {str(base)!r}; give its path relative to the folder"
            f" of {path.name}"
        )
    check_file(str(base.absolute()), allowed, path)

    chain = [*extending, path]
    if any(base.samefile(each) for each in chain):
        raise InvalidConfig(
            f"{path}: extends: these files extend each other in a cycle:"
            f" {' -> '.join(map(str, [*chain, base]))}; remove one `extends`"
        )
    return _load_file(base, allowed, chain)


def override_settings(scenario: Scenario, settings: Sequence[str] | None) -> Scenario:
    """Apply changes like `workload.rate_per_s=20`, as `--set` takes them, to a scenario.

    The last change of a key counts. Settings come from the user, so they may name any file. Paths
    are relative to the current folder.

    Raises InvalidConfig with the wrong key and the allowed values.
    """
    if not settings:
        return scenario
    changes = [parse_setting(setting) for setting in settings]
    changed = _apply_changes(scenario, changes, f"scenario {scenario.name} with the given options")
    return locate_files(changed, Path.cwd())


def _apply_changes(scenario: Scenario, changes: Sequence[dict[str, Any]], origin: str) -> Scenario:
    """Merge tables that the user has written into a scenario. Raises InvalidConfig."""
    tables = encode_scenario(scenario)
    for key in ("devices", "edges"):
        if tables["topology"][key]:  # their number follows from them
            del tables["topology"][f"num_{key}"]

    for change in changes:
        tables = merge_tables(tables, change)
    changed = replace(decode_scenario(tables, origin), fixed_keys=scenario.fixed_keys)
    return _fix_keys(changed, *changes)


def _fix_keys(scenario: Scenario, *given: dict[str, Any]) -> Scenario:
    """Protect the values in these tables, which the user has written, from being adapted."""
    keys = [
        key
        for key in (*LONGER_KEYS, *SMALLER_KEYS, SOFT_SLO_KEY)
        if key in scenario.fixed_keys or any(_has_key(tables, key) for tables in given)
    ]
    return replace(scenario, fixed_keys=tuple(keys))


def _has_key(tables: dict[str, Any], key: str) -> bool:
    """Whether the tables of a valid scenario have a dotted key."""
    *path, name = key.split(".")
    for table in path:
        tables = tables.get(table, {})
    return name in tables


def read_scenario(path: Path) -> Scenario:
    """Read a scenario that drlctl itself has written. Raises InvalidConfig."""
    return locate_files(decode_scenario(_load_tables(path), str(path)), path.parent)


def redact_scenario(scenario: Scenario) -> Scenario:
    """The scenario without the passwords of URLs, as the folders of runs keep it."""
    site = replace(scenario.site, traces_url=redact_url(scenario.site.traces_url))
    return replace(scenario, site=site)


def encode_scenario(scenario: Scenario) -> dict[str, Any]:
    """The tables of a scenario's file."""
    tables: dict[str, Any] = msgspec.to_builtins(scenario)
    del tables["fixed_keys"]
    return tables


def decode_scenario(tables: dict[str, Any], origin: str) -> Scenario:
    """The scenario in the tables of a file. Raises InvalidConfig."""
    if "fixed_keys" in tables:
        raise InvalidConfig(f"{origin}: fixed_keys is not a setting; remove it")
    return decode_config(tables, Scenario, origin)


def _load_tables(path: Path) -> dict[str, Any]:
    return extend_tables(migrate_scenario(load_toml(path)), str(path))


def _load_shipped(name: str) -> dict[str, Any]:
    """The tables of a built-in scenario, with the absolute paths of its traces."""

    def locate(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: locate(each) for key, each in value.items()}
        is_trace = isinstance(value, str) and value.endswith((".csv", ".jsonl"))
        return str(SCENARIO_DIR.resolve() / value) if is_trace else value

    tables: dict[str, Any] = locate(_load_tables(SCENARIO_DIR / f"{name}.toml"))
    return tables


def extend_tables(tables: dict[str, Any], origin: str, hint: str = "") -> dict[str, Any]:
    """Merge a scenario's tables into those of the built-in scenario that it `extends`, if any.

    It opens no other file, because the tables of a site come from the network. Raises InvalidConfig
    if there is no such scenario, with `hint` at the end of the message.
    """
    tables = dict(tables)
    base = tables.pop("extends", None)
    if base is None:
        return tables
    if base not in list_shipped_scenarios():
        raise InvalidConfig(
            f"{origin}: extends:"
            f" {describe_unknown_name('scenario', str(base), list_shipped_scenarios())}{hint}"
        )
    return merge_tables(_load_shipped(base), tables)


def merge_tables(base: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Return `base` with all values of `changes`.

    Tables are merged, unless they are of another `kind`.
    """
    merged = dict(base)
    for key, value in changes.items():
        before = base.get(key)
        if (
            isinstance(before, dict)
            and isinstance(value, dict)
            and value.get("kind") in {None, before.get("kind")}
        ):
            merged[key] = merge_tables(before, value)
        else:
            merged[key] = value
    return merged


def list_shipped_scenarios() -> tuple[str, ...]:
    """Sorted names of the scenarios that are installed with drlctl."""
    return tuple(sorted(path.stem for path in SCENARIO_DIR.glob("*.toml")))
