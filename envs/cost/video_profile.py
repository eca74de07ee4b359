"""The profile of a model whose requests are the frames of a video."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.exit_paths import OFFERED_BYTES
from drlctl.envs.scenario import Scenario
from drlctl.runtime.messages import TIERS
from drlctl.runtime.profiling.profile import (
    CodecProfile,
    Profile,
    VariantProfile,
    mark_wrong,
    read_bits,
    write_bits,
)
from drlctl.runtime.transport.codecs.video import CAMERA, QUANTISERS


def fit_to_video(profile: Profile, scenario: Scenario) -> Profile:
    """The profile for a scenario's inputs. It is unchanged unless they are a video.

    Frames arrive as pixels, not as files. They have `camera`, and each H.264 whose effect on the
    predictions is known. These codecs take no time.
    """
    if scenario.workload.inputs.video is None:
        return profile
    variants = {
        name: replace(info, codecs=info.codecs | _describe_codecs(profile, info))
        for name, info in profile.variants.items()
    }
    return replace(profile, variants=variants, files=None)


def _describe_codecs(profile: Profile, info: VariantProfile) -> dict[str, CodecProfile]:
    no_time: dict[str, tuple[float, ...]] = dict.fromkeys(TIERS, (0.0,) * len(info.cut_bytes))
    camera = CodecProfile(
        cut_bytes=(round(OFFERED_BYTES), *info.cut_bytes[1:]),
        encode_s=no_time,
        decode_s=no_time,
        correct={},
    )
    codecs = {CAMERA: camera}
    for name in QUANTISERS:
        if name in info.codecs:
            codecs[name] = replace(camera, correct=info.codecs[name].correct)
        elif evidence := (profile.evidence or {}).get(name):
            correct = {
                split: (_spoil(exits, 1 - evidence.agreement),) * len(info.cut_bytes)
                for split, exits in info.correct.items()
            }
            codecs[name] = replace(camera, correct=correct)
    return codecs


def _spoil(exits: tuple[str, ...], share: float) -> tuple[str, ...]:
    """The predictions of each exit, with this share of the correct ones made wrong."""
    correct = np.array([read_bits(line) for line in exits])
    mark_wrong(correct, share)
    return write_bits(correct)
