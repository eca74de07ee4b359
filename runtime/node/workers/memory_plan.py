"""Chooses the variants that fit a device's memory, and how many copies of their weights it keeps.

For speed, an engine has up to four copies: the whole network and its stages, with one thread and
with several. A compact variant has only one, which made ResNet-50 up to 5 % slower.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from drlctl.runtime.artifacts.losses import estimate_agreement
from drlctl.runtime.artifacts.manifest import SMALL_WEIGHTS_BYTES, Manifest, VariantInfo

RESERVE_BYTES = 32 << 20
"""Memory that stays free for policies and requests."""
NUM_FAST_COPIES = 4
LOADING_COPIES = 2.3
"""The further copies of a variant's weights while it loads.

They are the content of its file, and the stage that is being optimised. The peak of a process had
1.2 for DistilBERT, 1.3 for ViT-B in int8, and 2.2 for ResNet-50.
"""
ACTIVATION_FACTOR = 8
"""The tensors of a run, as a multiple of those at the largest partition point.

This is a rough estimate.
"""


class MemoryPlan(NamedTuple):
    """What a node loads of one model."""

    variants: tuple[str, ...]
    """The most useful first."""
    compact: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()
    """The variants that it leaves to its servers."""
    added_bytes: int = 0
    """The expected memory of the variants that are not loaded yet."""


NOTHING_LOADED = MemoryPlan(())


def plan_memory(
    manifest: Manifest,
    wanted: Sequence[str],
    free_bytes: float,
    loaded: MemoryPlan = NOTHING_LOADED,
    *,
    later_bytes: int = 0,
    unavailable: Sequence[str] = (),
) -> MemoryPlan:
    """Add each wanted variant that fits into memory.

    The full model comes first, and then the others by their agreement with it.

    Lossy variants are compact. So is the full model, unless its further copies leave room for them,
    and for the `later_bytes` of weights of the release's other models. A small variant is always
    loaded.
    """
    ranked = sorted({*wanted, *loaded.variants}, key=lambda name: _rank(manifest, name))
    room_bytes = free_bytes - RESERVE_BYTES
    if manifest.text is not None and manifest.text.memory_bytes < room_bytes:
        # Without the tokenizer, the device could not even offload a text.
        room_bytes -= manifest.text.memory_bytes
    added = []
    added_bytes = 0
    for name in ranked:
        info = manifest.variants[name]
        fits = name not in unavailable and added_bytes + estimate_peak_bytes(info) <= room_bytes
        if name not in loaded.variants and (fits or info.size_bytes < SMALL_WEIGHTS_BYTES):
            added.append(name)
            added_bytes += info.size_bytes

    full = manifest.variants[manifest.full_variant]
    copies_bytes = (NUM_FAST_COPIES - 1) * full.size_bytes
    needed_bytes = (
        added_bytes + copies_bytes + estimate_peak_bytes(full) + (1 + LOADING_COPIES) * later_bytes
    )
    is_fast = manifest.full_variant in added and needed_bytes <= room_bytes
    compact = [name for name in added if name != manifest.full_variant or not is_fast]

    variants = tuple(name for name in ranked if name in (*loaded.variants, *added))
    # Then no request may load a variant that the owner has not allowed.
    is_short = len(variants) < len(ranked)
    return MemoryPlan(
        variants,
        compact=(
            *loaded.compact,
            *(
                name
                for name in compact
                if manifest.variants[name].size_bytes >= SMALL_WEIGHTS_BYTES
            ),
        ),
        absent=tuple(name for name in manifest.variants if name not in variants)
        if is_short
        else (),
        added_bytes=added_bytes + (copies_bytes if is_fast else 0),
    )


def estimate_peak_bytes(info: VariantInfo) -> float:
    """The memory that it takes to load a compact variant, and to run it."""
    loading_bytes = LOADING_COPIES * info.size_bytes
    # ONNX Runtime also keeps the bytes of a graph that contains its weights.
    if info.weights is None:
        loading_bytes += info.size_bytes
    running_bytes = ACTIVATION_FACTOR * max(map(info.count_cut_bytes, range(len(info.cuts))))
    return info.size_bytes + max(loading_bytes, running_bytes)


def _rank(manifest: Manifest, name: str) -> tuple[bool, float, str]:
    agreement = estimate_agreement(manifest, manifest.decide_whole(name))
    if agreement is None:  # a model that comes with drlctl
        agreement = max(manifest.variants[name].accuracy.get("validation", ()), default=0.0)
    return name != manifest.full_variant, -agreement, name
