"""Workloads: the arrivals and inputs of requests, and the background load on the edge.

All functions are deterministic in (config, seed). So live and simulated episodes with the same seed
have the same requests. An episode has R requests of each of its devices. Request k of device d has
the id d * R + k.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
import numpy as np

from drlctl.envs.arrivals import replay_arrival_times
from drlctl.envs.inputs import InputsConfig, draw_examples, draw_perturbed
from drlctl.runtime.config.parsing import Config, FilePath
from drlctl.runtime.core.topology import require
from drlctl.runtime.messages import MAX_NAME_CHARS, Decision, Work
from drlctl.runtime.messages.common import Fraction, NotNegative, Positive


class WorkloadConfig(Config, kw_only=True):
    """Requests of one device: a Markov-modulated Poisson process with two states, calm and burst.

    With `burst_rate_per_s` equal to `rate_per_s` it is a Poisson process.
    """

    num_requests: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 300
    """Requests of each device in an episode.

    In a live comparison, `evaluation.num_requests` replaces it.
    """
    rate_per_s: Positive = 10.0
    """Mean arrival rate in a calm period."""
    burst_rate_per_s: Positive = 10.0
    """Mean arrival rate in a burst."""
    calm_s: Positive = 3.0
    """Mean length of a calm period."""
    burst_s: Positive = 1.0
    """Mean length of a burst."""
    deadline_s: Positive = 0.3
    """Time limit of every request, from its arrival.

    On a site, and with `soft_slo`, it is the latency SLO: a later response is delivered, and counts
    as a miss. Otherwise it is hard.
    """
    timeout_s: Positive = 30.0
    """Time after which a request without a deadline of its own fails.

    It applies on a site, and with `soft_slo`. If a site's `deadline_s` is longer, that applies.
    """
    max_similarity: Fraction = 1.0
    """Privacy limit, from 0, which keeps everything on the device, to 1, which is no limit.

    It is the highest structural similarity (SSIM) of an image reconstructed from the data that
    leave the device. Partition points exceed every limit until a release or `drlctl profile
    --privacy` has measured them.
    """
    inputs: InputsConfig = InputsConfig()
    """Images that the requests carry."""
    arrivals: FilePath = ""
    """CSV file, maybe gzipped, with measured arrival times to replay.

    The column `time_s`, or else the first, has seconds or ISO timestamps. Each device begins at a
    random line. All gaps are scaled by one factor, so that the mean rate is that of the keys above.
    With a column `device`, each device has its own lines, and all begin equally long before their
    last.
    Default: times are drawn.
    """
    arrivals_from_start: bool = False
    """Whether every episode begins at the first line of `arrivals`."""
    soft_slo: bool = False
    """Whether episodes deliver late responses until `timeout_s`, as a site always does.

    Unless you set it, it is true in `drlctl train` and in the simulation of a site.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.soft_slo:
            require(
                self.timeout_s > self.deadline_s,
                f"workload.soft_slo needs a timeout beyond the SLO of {self.deadline_s:g} s,"
                f" got {self.timeout_s:g} s; raise workload.timeout_s",
            )

    @property
    def grace_s(self) -> float:
        """Time from the deadline of an episode's request to its timeout."""
        return self.timeout_s - self.deadline_s if self.soft_slo else 0.0


class BackgroundConfig(Config, kw_only=True):
    """Background load: requests of other users, sent directly to the edge node, also in bursts."""

    rate_per_s: NotNegative = 0.0
    """Mean arrival rate in a calm period.

    There are no such requests if this and `burst_rate_per_s` are 0.
    """
    burst_rate_per_s: NotNegative = 0.0
    """Mean arrival rate in a burst."""
    calm_s: Positive = 2.0
    """Mean length of a calm period."""
    burst_s: Positive = 1.0
    """Mean length of a burst."""
    variant: str = "fp32"
    """Variant of the model that these requests run."""
    exit: int = -1
    """Exit at which they leave the network, counted from 0. -1 is the last."""
    tenant: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = ""
    """Tenant of the edge that they belong to.

    Default: the first, like the requests of the devices.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        require(
            len(self.tenant) <= MAX_NAME_CHARS,
            f"background tenant must have at most {MAX_NAME_CHARS} characters",
        )


def compute_mean_rate_per_s(load: WorkloadConfig | BackgroundConfig) -> float:
    """Requests per second over calm periods and bursts."""
    per_cycle = load.rate_per_s * load.calm_s + load.burst_rate_per_s * load.burst_s
    return per_cycle / (load.calm_s + load.burst_s)


class SampledRequests(msgspec.Struct, frozen=True, kw_only=True):
    """The requests of one device in an episode, or those of all devices, by id."""

    arrival_s: np.ndarray
    """float64 [R], from the episode's start, rising for each device."""
    example: np.ndarray
    """int64 [R], index of the input image in the split."""
    perturbed: np.ndarray
    """bool [R], whether the image is perturbed.

    The simulators use the predictions for the unperturbed image.
    """


_REQUEST_SALT = 11
_BACKGROUND_SALT = 12
_DEVICE_SALT = 14
_LEAST_RATE_PER_S = 1e-9


def derive_device_seed(seed: int, device: int) -> int:
    """Derive a device's seed from the episode's seed.

    The first device uses the episode's seed itself.
    """
    if device:
        return int(np.random.default_rng([seed & 0xFFFFFFFF, _DEVICE_SALT, device]).integers(2**31))
    return seed


def draw_requests(
    config: WorkloadConfig, seed: int, num_examples: int, device: int = 0
) -> SampledRequests:
    """Draw the arrivals and inputs of a device in the episode of this seed."""
    own_seed = derive_device_seed(seed, device)
    rng = np.random.default_rng([own_seed & 0xFFFFFFFF, _REQUEST_SALT])
    if config.arrivals:
        start_seed = None if config.arrivals_from_start else seed
        arrival_s = replay_arrival_times(
            config.arrivals,
            start_seed,
            compute_mean_rate_per_s(config),
            config.num_requests,
            device,
        )
    else:
        arrival_s = _draw_modulated_arrivals(config, rng, count=config.num_requests)

    return SampledRequests(
        arrival_s=arrival_s,
        example=draw_examples(config.inputs, rng, config.num_requests, num_examples),
        perturbed=draw_perturbed(config.inputs, own_seed, config.num_requests),
    )


def draw_all_requests(
    config: WorkloadConfig, seed: int, num_examples: int, num_devices: int
) -> SampledRequests:
    """Draw the requests of all devices."""
    devices = [draw_requests(config, seed, num_examples, device) for device in range(num_devices)]
    return SampledRequests(
        arrival_s=np.concatenate([each.arrival_s for each in devices]),
        example=np.concatenate([each.example for each in devices]),
        perturbed=np.concatenate([each.perturbed for each in devices]),
    )


BACKGROUND_ID = 1 << 49
"""Bit in the ids of background requests.

Requests of episodes and sessions (runtime/transport/session.py) do not have it.
"""
BACKGROUND_BUDGET_S = 10.0


def draw_background(config: BackgroundConfig, seed: int, until_s: float) -> np.ndarray:
    """Draw the arrival times of background requests at the edge, float64 [B], up to `until_s`."""
    if config.rate_per_s <= 0 and config.burst_rate_per_s <= 0:
        return np.empty(0)
    rng = np.random.default_rng([seed & 0xFFFFFFFF, _BACKGROUND_SALT])
    return _draw_modulated_arrivals(config, rng, until_s=until_s)


def _draw_modulated_arrivals(
    load: WorkloadConfig | BackgroundConfig,
    rng: np.random.Generator,
    *,
    count: int | None = None,
    until_s: float = np.inf,
) -> np.ndarray:
    """Draw `count` arrivals of a Markov-modulated Poisson process, or those before `until_s`.

    The process starts in the calm state. The length of a period is exponential. Its number of
    arrivals is Poisson, and they are uniform in the period.

    Source: Fischer & Meier-Hellstern, Performance Evaluation 1993, section 1.
    """
    periods: list[np.ndarray] = []
    total = 0
    now_s = 0.0
    bursting = False
    while now_s < until_s and (count is None or total < count):
        length_s = rng.exponential(load.burst_s if bursting else load.calm_s)
        rate_per_s = load.burst_rate_per_s if bursting else load.rate_per_s
        number = rng.poisson(max(rate_per_s, _LEAST_RATE_PER_S) * length_s)
        periods.append(now_s + np.sort(rng.random(number)) * length_s)
        total += number
        now_s += length_s
        bursting = not bursting

    arrival_s = np.concatenate(periods) if periods else np.empty(0)
    if count is not None:
        return arrival_s[:count]
    return arrival_s[arrival_s < until_s]


def make_background_decision(
    config: BackgroundConfig, model: str, exit_ends: tuple[int, ...]
) -> Decision:
    """The decision of background requests, which run completely on the edge."""
    exit = config.exit % len(exit_ends)
    return Decision(model=model, variant=config.variant, cuts=(0, exit_ends[exit]), exit=exit)


def make_background_work(config: BackgroundConfig, decision: Decision, number: int) -> Work:
    """The message of a background request.

    Its image stands for another user's input, so the cache must not answer it.
    """
    request_id = BACKGROUND_ID | number
    return Work(
        request_id=request_id,
        decision=decision,
        stage=0,
        budget_s=BACKGROUND_BUDGET_S,
        tenant=config.tenant,
        fresh=True,
        keeps_place=True,
    )
