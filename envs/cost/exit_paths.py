"""Exit paths of a decision: the exits at which its requests can leave, with their shares and costs.

A network is a chain of stages. An exit is a place after a stage at which a head, the exit's own
output layers, can give the prediction. With early exit, a request leaves at the first exit that is
confident enough. A split is a part of the profile's examples, such as "validation".

A decision without early exit has one exit path. With early exit it has one for each exit up to its
own. With cuts (p, q), a request that leaves at an exit after n stages uses

    device [0, min(p, n))    uplink if n > p    edge [p, min(q, n))    wan if n > q    cloud [q, n)

and the heads of all exits on the way. So an exit path is predicted, simulated and charged like a
decision without early exit.

A cascade has two exit paths: its first step alone, and that step followed by the escalation.

Two simplifications: the exit of each example is the one measured without a codec, although a lossy
codec changes the confidence. If a lossy codec is used on both links, a prediction counts as correct
if it is correct with the codec on each link alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.inference.calibration import calibrate, thin_checks
from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.profiling.profile import Profile, read_bits
from drlctl.runtime.transport.codecs import is_for_images
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.frames import HEADER_BYTES

OFFERED_BYTES = 4000.0
"""The size of an offered codec's message in a cost model. Predictions use the observed one."""
OFFERED_S = 1e-4
"""The least time for which `compact` occupies the device. Predictions add the observed one."""


class ExitPath(NamedTuple):
    """One exit path of a decision, with its costs."""

    exit: int
    share: float
    """Share of the split's examples that leave at `exit`."""
    device_s: float
    """Time of stages, heads, encoding and decoding on the device."""
    edge_s: float
    cloud_s: float
    uplink_bytes: float
    """Bytes from the device on the wire, header included; 0 if nothing leaves it."""
    wan_bytes: float
    expected_error: float
    """Error rate among the examples that leave at `exit`."""
    leakage: float
    memory_bytes: float


FACTS = ExitPath._fields[2:]
"""Fields from which costs are computed."""

_Bounds = tuple[int, int, int, int]
"""(0, p, q, end): tier i runs the stages from `bounds[i]` up to `bounds[i + 1]`."""


def list_exit_paths(
    profile: Profile, decision: Decision, split: str, agreement: float = DEFAULT_AGREEMENT
) -> list[ExitPath]:
    """List the exit paths of a decision, by rising exit.

    Their shares sum to 1, and some may be 0. `agreement` is the target of a cascade.
    """
    if decision.first is not None:
        escalates = find_escalations(profile, decision.first, split, agreement)
        return _list_cascade_paths(profile, decision, split, escalates)
    if not decision.early_exit:
        return [_build_exit_path(profile, decision, decision.exit, split)]

    taken = np.minimum(profile.read_exits_taken(decision.variant, split), decision.exit)
    return [
        _build_exit_path(profile, decision, exit, split, leaves=taken == exit)
        for exit in range(decision.exit + 1)
    ]


def split_cascade(decision: Decision, exit_ends: Sequence[int]) -> tuple[Decision, ...]:
    """The first step and the escalation of a cascade, as decisions of their own."""
    assert decision.first is not None
    variant, exit = decision.first
    end = exit_ends[exit]
    first_step = Decision(model=decision.model, variant=variant, cuts=(end, end), exit=exit)
    return first_step, replace(decision, first=None)


def find_escalations(
    profile: Profile, first: tuple[str, int], split: str, agreement: float
) -> np.ndarray:
    """Find the split's examples for which a cascade's first step is too risky, bool [examples]."""
    variant, exit = first
    checks = profile.variants[variant].checks
    min_margin = _find_min_margin(checks["validation"][exit], agreement)
    escalates: np.ndarray = np.abs(checks[split][exit]) < min_margin
    return escalates


@lru_cache(maxsize=64)
def _find_min_margin(checks: tuple[float, ...], agreement: float) -> float:
    return calibrate(thin_checks(checks), agreement).min_margin


def _list_cascade_paths(
    profile: Profile, decision: Decision, split: str, escalates: np.ndarray
) -> list[ExitPath]:
    """List a cascade's exit paths: its first step alone, and that step with the escalation."""
    first_step, escalation = split_cascade(decision, profile.exit_ends)
    first = _build_exit_path(profile, first_step, first_step.exit, split, leaves=~escalates)
    second = _build_exit_path(profile, escalation, escalation.exit, split, leaves=escalates)

    # The device's memory counts only once.
    device_bytes = 0.0 if second.device_s else first.memory_bytes
    both = second._replace(
        device_s=first.device_s + second.device_s,
        memory_bytes=second.memory_bytes + device_bytes,
    )
    return [first, both]


def find_correct_predictions(
    profile: Profile, decision: Decision, exit: int, split: str
) -> np.ndarray:
    """Find the split's examples whose prediction at `exit` is correct, bool [examples]."""
    variant = profile.variants[decision.variant]
    end = profile.exit_ends[exit]
    is_correct = read_bits(variant.correct[split][exit])
    codec = variant.codecs.get(decision.codec)
    if codec is not None and split in codec.correct:
        for cut in sorted({cut for cut in decision.cuts if cut < end}):
            is_correct = is_correct & read_bits(codec.correct[split][cut][exit])
    return is_correct


def find_decoding_tier(decision: Decision) -> int:
    """Return the index of the tier that decodes an image file.

    That is the first tier that computes, or the device if it has to encode the pixels.
    """
    if is_for_images(decision.codec) or decision.codec == COMPACT:
        return 0
    return decision.cuts.count(0)


def _build_exit_path(
    profile: Profile, decision: Decision, exit: int, split: str, leaves: np.ndarray | None = None
) -> ExitPath:
    """Build the path of the decision's requests that leave at `exit`.

    `leaves` marks the split's examples that do so, bool [examples]. None stands for all.
    """
    end = profile.exit_ends[exit]
    p, q = (min(cut, end) for cut in decision.cuts)
    bounds = (0, p, q, end)
    seconds = _estimate_tier_s(profile, decision, exit, bounds, split)

    memory_bytes = 0
    for index, tier in enumerate(TIERS):
        has_stages = bounds[index] < bounds[index + 1]
        if has_stages or seconds[index] > 0:  # encoding alone counts too
            memory_bytes += profile.memory_bytes.get(tier, 0)

    return ExitPath(
        exit=exit,
        share=1.0 if leaves is None else _compute_share(leaves),
        device_s=seconds[0],
        edge_s=seconds[1],
        cloud_s=seconds[2],
        uplink_bytes=_estimate_bytes(profile, decision, p, split) if p < end else 0.0,
        wan_bytes=_estimate_bytes(profile, decision, q, split) if q < end else 0.0,
        expected_error=_compute_error(profile, decision, exit, split, leaves),
        leakage=profile.variants[decision.variant].leakage[p] if p < end else 0.0,
        memory_bytes=float(memory_bytes),
    )


def _estimate_tier_s(
    profile: Profile, decision: Decision, exit: int, bounds: _Bounds, split: str
) -> list[float]:
    """Estimate the seconds of stages, heads and codecs on each tier."""
    variant = profile.variants[decision.variant]
    seconds = [variant.compute_s(tier, bounds[i], bounds[i + 1]) for i, tier in enumerate(TIERS)]

    heads = range(exit + 1) if decision.early_exit else [exit]
    for head in heads:
        tier = _find_head_tier(bounds, profile.exit_ends[head])
        seconds[tier] += variant.head_s[TIERS[tier]][head]

    # A backend computes only whole models, so a part of the model has a further time factor. Codecs
    # do not have it.
    for tier, codec_s in enumerate(_estimate_codec_s(profile, decision, bounds, split)):
        num_stages = bounds[tier + 1] - bounds[tier]
        seconds[tier] *= profile.find_parts_factor(
            TIERS[tier], decision.variant, num_stages, has_early_exits=decision.early_exit
        )
        seconds[tier] += codec_s
    return seconds


def _find_head_tier(bounds: _Bounds, end: int) -> int:
    """Index of the tier that runs stage `end - 1` and the head after it."""
    return next(index for index in range(len(TIERS)) if bounds[index] < end <= bounds[index + 1])


def _estimate_codec_s(
    profile: Profile, decision: Decision, bounds: _Bounds, split: str
) -> list[float]:
    """Seconds of encoding and decoding on each tier.

    Image files have the mean size of the split's files.
    """
    _, p, q, end = bounds
    seconds = [0.0, 0.0, 0.0]
    codec = profile.variants[decision.variant].codecs.get(decision.codec)
    if codec is not None and p < end:
        seconds[0] = codec.encode_s["device"][p]
        if p < q:  # an edge that runs no stages forwards the payload without decoding it
            encode_s = codec.encode_s["edge"][q] if q < end else 0.0
            seconds[1] = codec.decode_s["edge"][p] + encode_s
        if q < end:
            seconds[2] = codec.decode_s["cloud"][q]

    if profile.files is not None:
        tier = find_decoding_tier(decision)
        fixed_s, per_byte_s = profile.files.decode_s[TIERS[tier]]
        seconds[tier] += fixed_s + per_byte_s * profile.files.compute_mean_bytes(split)
    return seconds


def _estimate_bytes(profile: Profile, decision: Decision, cut: int, split: str) -> float:
    """Mean size of the message with the tensors of a cut, or with the image file."""
    variant = profile.variants[decision.variant]
    codec = decision.codec
    if cut == 0 and profile.files is not None and not is_for_images(codec):
        return HEADER_BYTES + profile.files.compute_mean_bytes(split)
    if codec in variant.codecs:
        return float(variant.codecs[codec].cut_bytes[cut])
    return float(variant.cut_bytes[cut])


def _compute_error(
    profile: Profile, decision: Decision, exit: int, split: str, leaves: np.ndarray | None
) -> float:
    """Compute the error rate among the examples that leave at `exit`, or all if none does."""
    if leaves is not None and leaves.any():
        is_correct = find_correct_predictions(profile, decision, exit, split)
        return 1.0 - _compute_share(is_correct[leaves])
    if not decision.early_exit and decision.codec == "identity":
        return 1.0 - profile.variants[decision.variant].accuracy[split][exit]
    return 1.0 - _compute_share(find_correct_predictions(profile, decision, exit, split))


def _compute_share(is_marked: np.ndarray) -> float:
    """The share of marked examples. Counting takes a tenth of the time of `mean`."""
    if not len(is_marked):
        raise InvalidProfile("the profile has results for no example; profile the model again")
    return int(np.count_nonzero(is_marked)) / len(is_marked)
