"""Measurement of real hosts and links with single requests, whose outcomes have the time of each step.

A stage that repeats in a loop is faster than in a request: its weights stay in the processor's cache, and a quota of processor time
does not show in a short run. So the loop gives only the share of each stage, and requests give their sum.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterable, Sequence

import msgspec

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.messages import TIERS, Decision, Outcome, StartEpisode
from drlctl.runtime.profiling.profile import LinkProfile, Profile, VariantProfile, slowed_times
from drlctl.runtime.progress import Progress
from drlctl.runtime.transport.codecs import is_for_pictures
from drlctl.runtime.transport.session import Session

REPEATS = 12
"""Requests with each decision."""
DEADLINE_S = 60.0
LONGEST_TRANSFER_S = 0.25
"""Messages grow up to about this time on a link. Requests of other clients wait behind them."""
CLEAR_GROWTH = 1.25
"""Ratio of two transfer times from which their difference is more than noise."""


class RequestSender:
    """Sends examples to a device, one at a time, past its controller and all caches."""

    def __init__(self, device: Session, examples: Examples) -> None:
        self._device = device
        self._examples = examples
        device.send(StartEpisode(seed=0, starts_in_s=0.0, is_guest=True))  # or else its controller would learn from these requests

    def send(self, decision: Decision, index: int = 0) -> Outcome:
        """The outcome for one example. Raises SystemFailure if it fails, and what `Session.infer` raises."""
        inputs = self._examples.sent(index % len(self._examples.labels))
        outcome, _ = self._device.infer_tensors(decision.model, inputs, DEADLINE_S, decision, fresh=True)
        if outcome.status != "ok":
            raise SystemFailure(
                f"a request with the decision '{decision.label()}' failed ({outcome.status}): {outcome.message};"
                " `drlctl status` with the same addresses shows what is down or busy"
            )
        return outcome

    def repeat(self, decision: Decision) -> list[Outcome]:
        """The outcomes for the first REPEATS examples."""
        return [self.send(decision, index) for index in range(REPEATS)]


def with_real_times(profile: Profile, requests: RequestSender, progress: Progress) -> Profile:
    """The profile with the times that requests measure for links, stages, picture files and codecs. Raises like `RequestSender.send`."""
    progress("timing requests on each tier", 0.8)
    variants = dict[str, VariantProfile]()
    file_s = dict[str, float]()
    for name, info in profile.variants.items():
        factors = dict[str, float]()
        for index, (tier, decision) in enumerate(zip(TIERS, profile.on_each_tier(name), strict=True)):
            steps = [outcome.breakdown for outcome in requests.repeat(decision)]
            expected_s = info.compute_s(tier, 0, profile.end(decision)) + info.head_s[tier][decision.exit]
            factors[tier] = typical(one.compute_s[index] for one in steps) / expected_s
            file_s[tier] = typical(one.codec_s[index] for one in steps)
        variants[name] = msgspec.structs.replace(
            info, stage_s=slowed_times(info.stage_s, factors), head_s=slowed_times(info.head_s, factors)
        )
    files = profile.files
    if files is not None:
        size = typical(files.num_bytes["test"][:REPEATS])
        factors = {tier: file_s[tier] / ((fixed_s + size * per_byte_s) or 1.0) for tier, (fixed_s, per_byte_s) in files.decode_s.items()}
        files = files.slowed(factors)
    progress("timing codecs on each tier", 0.83)
    profile = _with_codecs(msgspec.structs.replace(profile, variants=variants, files=files), requests, file_s["device"])
    progress("timing the links", 0.86)
    return msgspec.structs.replace(profile, uplink=_measure_link(profile, requests, 0), wan=_measure_link(profile, requests, 1))


def typical(values: Iterable[float]) -> float:
    """The mean without the lowest and the highest sixth. Unlike the median, it counts pauses that hit every third request."""
    ordered = sorted(values)
    left_out = len(ordered) // 6
    return statistics.fmean(ordered[left_out : len(ordered) - left_out])


def _with_codecs(profile: Profile, requests: RequestSender, file_s: float) -> Profile:
    """The profile with each codec timed at one cut: encoding on the device, decoding on edge and cloud. Other times keep their ratios.

    `file_s`: time in which the device decodes a picture file, which an outcome counts as part of the codec.
    """
    variant = profile.full_variant
    info = profile.variants[variant]
    whole = profile.on_each_tier(variant)[1]
    codecs = {}
    for name, codec in info.codecs.items():
        cut = 0 if is_for_pictures(name) else profile.narrowest_cut(variant)
        to_edge, to_cloud = (
            requests.repeat(msgspec.structs.replace(whole, cuts=(cut, second), codec=name)) for second in (profile.num_stages, cut)
        )
        times = {
            "device": (typical(one.breakdown.codec_s[0] for one in to_edge + to_cloud) - file_s, codec.encode_s["device"][cut]),
            "edge": (typical(one.breakdown.codec_s[1] for one in to_edge), codec.decode_s["edge"][cut]),
            "cloud": (typical(one.breakdown.codec_s[2] for one in to_cloud), codec.decode_s["cloud"][cut]),
        }
        codecs[name] = {tier: real_s / assumed_s for tier, (real_s, assumed_s) in times.items() if real_s > 0 and assumed_s > 0}
    variants = {
        key: msgspec.structs.replace(each, codecs={name: codec.slowed(codecs[name]) for name, codec in each.codecs.items()})
        for key, each in profile.variants.items()
    }
    return msgspec.structs.replace(profile, variants=variants)


def _measure_link(profile: Profile, requests: RequestSender, link: int) -> LinkProfile:
    """The uplink (0) or the wan (1), from the tensors of ever larger cuts. The delay stays that of the idle node's heartbeats."""
    variant = profile.full_variant
    delay_s = (profile.uplink, profile.wan)[link].delay_s
    sizes: list[float] = list(profile.variants[variant].cut_bytes[: 1 if profile.models else profile.num_stages])
    sizes[0] = profile.input_bytes
    whole = profile.on_each_tier(variant)[1]
    transfers = list[tuple[float, float]]()
    last_bytes = 0.0
    for size, cut in sorted(zip(sizes, itertools.count())):
        if size < 2 * last_bytes:
            continue
        if transfers and size / rate_of(transfers, delay_s) > LONGEST_TRANSFER_S * (4 if len(transfers) == 1 else 1):
            break  # the second size may take longer, because one alone says little
        outcomes = requests.repeat(msgspec.structs.replace(whole, cuts=(0, cut) if link else (cut, profile.num_stages)))
        transfers.append((typical(one.link_bytes[link] for one in outcomes), typical(one.breakdown.transfer_s[link] for one in outcomes)))
        last_bytes = size
    return LinkProfile(rate_bytes_per_s=rate_of(transfers, delay_s), delay_s=delay_s)


def rate_of(transfers: Sequence[tuple[float, float]], delay_s: float) -> float:
    """Bytes per second from (bytes, seconds there and back) of messages, the smallest first. `delay_s`: one way.

    It is the slope between the smallest and the largest, in which all fixed times cancel. If their times hardly differ, the result is a
    rate that the link has at least.
    """
    (small_bytes, small_s), (large_bytes, large_s) = transfers[0], transfers[-1]
    if large_bytes > small_bytes and large_s > CLEAR_GROWTH * small_s:
        return (large_bytes - small_bytes) / (large_s - small_s)
    return large_bytes / (large_s - 2 * delay_s if large_s > 2 * delay_s else large_s)
