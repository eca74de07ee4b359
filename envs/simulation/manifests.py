"""Manifests for simulated nodes, made from a profile without the model's files.

Every tier has its own manifest with the times that were profiled on it. So simulated nodes need no
slowdown.

A profile may come from a table of published measurements. A table may give a tier only "runs":
times of several stages together. Such a tier can compute only those ranges of stages.
"""

from __future__ import annotations

import math

import numpy as np
from msgspec.structs import asdict

from drlctl.runtime.artifacts.manifest import ImageInput, Manifest, VariantInfo
from drlctl.runtime.inference.calibration import thin_checks
from drlctl.runtime.messages import TIERS, Decision, TensorSpec, Tier
from drlctl.runtime.profiling.profile import Profile, VariantProfile
from drlctl.runtime.transport.frames import HEADER_BYTES


class TierManifest(Manifest, frozen=True, kw_only=True):
    """The manifest of one tier, with access to those of the others."""

    of_tier: dict[Tier, Manifest]
    profiled: dict[str, VariantProfile]
    """Variant -> its measurements, for tiers that have only runs."""

    def expected_s(self, decision: Decision, tier: Tier) -> float:
        """Expected compute seconds on `tier`, from that tier's manifest.

        A run counts in full, without early exits.

        It is infinite if a table has no such measurement.
        """
        info = self.profiled[decision.variant]
        if not info.can_run(decision.cuts, self.end(decision)):
            return math.inf
        if tier in info.runs:
            return info.compute_s(tier, *self.get_stage_range(decision, tier))
        return self.of_tier[tier].expected_s(decision, tier)

    def any_batch(self, variant: str, start: int, stop: int, exit: int | None) -> bool:
        """True, because the simulator assumes that every segment can run batches."""
        return True


def build_tier_manifests(
    profile: Profile, split: str, input_spec: TensorSpec | None = None
) -> dict[Tier, TierManifest]:
    """The manifest of each tier.

    `input_spec` is the shape and dtype of the images, if the simulation has them.
    """
    plain = {tier: _build_manifest(profile, split, tier, input_spec) for tier in TIERS}
    return {
        tier: TierManifest(**asdict(manifest), of_tier=plain, profiled=profile.variants)
        for tier, manifest in plain.items()
    }


def _build_manifest(
    profile: Profile, split: str, tier: Tier, input_spec: TensorSpec | None
) -> Manifest:
    return Manifest(
        model=profile.model,
        evidence=profile.evidence,
        classes=profile.classes,
        num_stages=profile.num_stages,
        exit_ends=profile.exit_ends,
        variants={
            name: _build_variant(profile, info, split, tier, input_spec)
            for name, info in profile.variants.items()
        },
        images=_build_image_input(profile, tier),
        dataset="",
        built_on=profile.measured_on,
    )


def _build_image_input(profile: Profile, tier: Tier) -> ImageInput | None:
    if profile.files is None:
        return None
    fixed_s, per_byte_s = profile.files.decode_s[tier]
    return ImageInput(decode_s=fixed_s, decode_s_per_byte=per_byte_s)


def _build_variant(
    profile: Profile, info: VariantProfile, split: str, tier: Tier, input_spec: TensorSpec | None
) -> VariantInfo:
    num_exits = len(profile.exit_ends)
    # One digit for each example: the exit at which it leaves.
    taken = info.exit_taken.get(split, "")
    exit_shares: tuple[float, ...] = ()
    if taken:
        counts = np.bincount([int(exit) for exit in taken], minlength=num_exits)
        exit_shares = tuple((counts / len(taken)).tolist())

    inputs = input_spec or _make_bytes_spec(info.cut_bytes[0])
    logits = TensorSpec(shape=(1, max(1, len(profile.classes))), dtype="float32")
    return VariantInfo(
        cuts=tuple(
            (inputs if cut == 0 else _make_bytes_spec(size),)
            for cut, size in enumerate(info.cut_bytes)
        ),
        segments={},
        outputs=((logits,),) * num_exits,
        stage_reference_s=info.stage_s.get(tier) or (0.0,) * profile.num_stages,
        head_reference_s=info.head_s[tier],
        accuracy=info.accuracy,
        exit_thresholds=(1.0,) * (num_exits - 1) if taken else (),
        exit_shares=exit_shares,
        checks=tuple(map(thin_checks, info.checks.get("validation", ()))),
        reconstruction_ssim=info.reconstruction_ssim,
        size_bytes=info.size_bytes,
    )


def make_frame_spec(profile: Profile) -> TensorSpec:
    """An image with about the bytes of the model's input."""
    work_bytes = next(iter(profile.variants.values())).cut_bytes[0]
    return TensorSpec(shape=(1, 3, 1, max(1, (work_bytes - HEADER_BYTES) // 3)), dtype="uint8")


def _make_bytes_spec(work_bytes: int) -> TensorSpec:
    """A tensor with which a Work message has `work_bytes`."""
    return TensorSpec(shape=(1, max(0, work_bytes - HEADER_BYTES)), dtype="uint8")
