"""Assemble a profile from tables of measurements, for a model whose network is not available.

A block is the smallest part of the network that a table names. Blocks count from 1, and cut k lies
after block k. Each block becomes a stage, unless `TableConfig.cuts` merges several. Repeated
measurements of a time or an energy are averaged.

`read_table` returns rows (BlockMeasurement). A row covers the blocks from cut `start` to cut
`stop`, so block k is (k - 1, k). Its `num_bytes` and its `exit` belong to cut `stop`.
`_build_variant` stores the times of each tier in one of two ways:

    stage_s    a time for each block, if the table has single blocks. Then it must have all of them
    runs       a time for each range of blocks that was measured in one go (`together`). The tier
               can run only these ranges

A table has only the accuracy of each exit. `make_predictions` invents the correct and wrong
predictions to single inputs that a profile needs.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import name_segment
from drlctl.runtime.errors import InvalidTable
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.profiling.profile import (
    LinkProfile,
    Machine,
    Overheads,
    Profile,
    StagesCost,
    VariantProfile,
)
from drlctl.runtime.profiling.tables.config import TableConfig
from drlctl.runtime.profiling.tables.measured import BlockMeasurement, ExitShares
from drlctl.runtime.profiling.tables.predictions import make_predictions
from drlctl.runtime.profiling.tables.published import read_table

MOST_EXITS = 10
"""Limit on the number of exits, because a profile stores an exit as one digit."""
MOST_PATHS = 300_000
"""Limit on the ways to run a request. Choosing an action set among so many takes up to 4 GB."""
_LINK = LinkProfile(rate_bytes_per_s=1.25e6, delay_s=0.01)
"""A placeholder link.

It has no effect, because scenarios for tables must have links of their own.
"""


def build_table_profile(tables: Sequence[TableConfig]) -> Profile:
    """The profile with the measurements of one model in one or several tables.

    Without an accuracy, all predictions are correct. Leakage is unknown, so everything that is sent
    counts as the raw input. Heads of exits cost nothing of their own. Raises InvalidTable with the
    line and the column, or with what is missing.
    """
    config = tables[0]
    measured = [each for table in tables for each in read_table(table)]
    num_blocks = max((each.stop for each in measured), default=0)
    if num_blocks == 0:
        raise InvalidTable(
            f"{config.file} has no times of blocks"
            + (f" on the machines {config.tiers}" if config.tiers else "")
        )

    exit_ends = _find_exit_ends(measured, num_blocks, config)
    by_variant: dict[str, list[BlockMeasurement]] = {
        each.variant: [] for each in measured if each.seconds is not None
    }

    # A row whose variant has no times, such as the size of the input, counts for all variants.
    for each in measured:
        for name in [each.variant] if each.variant in by_variant else by_variant:
            by_variant[name].append(each)

    sizes = _find_sizes(measured)
    variants = {
        name: _build_variant(name, rows, sizes, exit_ends, config)
        for name, rows in by_variant.items()
    }
    profile = Profile(
        model=config.model or Path(config.file).name.partition(".")[0],
        scenario="",
        scenario_digest="",
        measured_on=Path(config.file).name,
        measured_at="",
        classes=("right", "wrong"),
        exit_ends=exit_ends,
        variants=variants,
        result_bytes=0,
        uplink=_LINK,
        wan=_LINK,
        overheads=Overheads(),
        memory_bytes={},
        machines={
            tier: Machine(full_model_s=_compute_whole_s(variants.values(), tier), emulated=False)
            for tier in TIERS
        },
        table=Path(config.file).name,
        table_cuts=tuple(range(num_blocks + 1)),
    )
    if config.cuts:
        profile = merge_blocks(profile, (*config.cuts, *exit_ends))
    if (num_paths := _count_paths(profile)) > MOST_PATHS:
        raise InvalidTable(
            f"{config.file} allows {num_paths} ways to run a request, and a profile at most"
            f" {MOST_PATHS}; choose fewer partition points with `cuts` in the table's description"
        )
    return profile


def _count_paths(profile: Profile) -> int:
    """Count the combinations of variant, exit, partition points, and exit at which a request ends.

    Ranges of blocks that were measured in one go add only a few, which are left out.
    """
    total = 0
    for info in profile.variants.values():
        num_cuts = max(0, sum(map(bool, info.stage_s.values())) - 1)
        for exit, end in enumerate(profile.exit_ends):
            early_paths = exit + 1 if exit and info.exit_taken else 0
            total += math.comb(end + num_cuts, num_cuts) * (1 + early_paths)
    return total


def merge_blocks(profile: Profile, cuts: Iterable[int]) -> Profile:
    """The profile with one stage between any two of these cuts, which include all exits.

    Raises InvalidTable for other blocks.
    """
    bounds = sorted({0, *cuts})
    # Old number of a cut -> its new number.
    stage = {cut: index for index, cut in enumerate(bounds)}
    if bounds[-1] > profile.num_stages:
        raise InvalidTable(
            f"`cuts` has block {bounds[-1]}, but {profile.table} has only blocks 1 to"
            f" {profile.num_stages}"
        )

    def merge_stages(by_tier: dict[str, tuple[float, ...]]) -> dict[str, tuple[float, ...]]:
        return {
            tier: tuple(sum(each[a:b]) for a, b in pairwise(bounds)) if each else ()
            for tier, each in by_tier.items()
        }

    def rename_runs(runs: dict[str, StagesCost]) -> dict[str, StagesCost]:
        ends = {key: tuple(map(int, key.split("-"))) for key in runs}
        return {
            name_segment(stage[a], stage[b]): runs[key]
            for key, (a, b) in ends.items()
            if a in stage and b in stage
        }

    variants = {
        name: replace(
            info,
            stage_s=merge_stages(info.stage_s),
            stage_joules=merge_stages(info.stage_joules),
            runs={tier: rename_runs(runs) for tier, runs in info.runs.items()},
            cut_bytes=tuple(info.cut_bytes[cut] for cut in bounds),
            leakage=tuple(info.leakage[cut] for cut in bounds),
        )
        for name, info in profile.variants.items()
    }
    return replace(
        profile,
        variants=variants,
        exit_ends=tuple(stage[end] for end in profile.exit_ends),
        table_cuts=tuple(bounds),
    )


def _find_exit_ends(
    measured: Iterable[BlockMeasurement], num_blocks: int, config: TableConfig
) -> tuple[int, ...]:
    """The blocks with an exit, the last one included."""
    found = {each.stop for each in measured if each.exit is not None} | {num_blocks}
    if config.exits:
        if missing := set(config.exits) - found:
            raise InvalidTable(
                f"{config.file} has no accuracy after block {min(missing)}, which `exits` names"
            )
        found = {*config.exits, num_blocks}
    if len(found) > MOST_EXITS:
        raise InvalidTable(
            f"{config.file} has {len(found)} exits, and a profile at most {MOST_EXITS}; choose some"
            " with `exits`"
        )
    return tuple(sorted(found))


def _build_variant(
    name: str,
    rows: list[BlockMeasurement],
    sizes: dict[int, float],
    exit_ends: tuple[int, ...],
    config: TableConfig,
) -> VariantProfile:
    num_blocks = exit_ends[-1]
    # Cut -> bytes; sizes of any variant fill the gaps of this one.
    own_sizes = sizes | _find_sizes(rows)
    together = {each.tier for each in rows if each.together and each.tier is not None}
    seconds = _compute_means(rows, "seconds")
    joules = _compute_means(rows, "joules")
    stage_s: dict[str, tuple[float, ...]] = dict.fromkeys(TIERS, ())
    for tier in TIERS:
        known = [block for block in range(1, num_blocks + 1) if (tier, block - 1, block) in seconds]
        if not known or tier in together:
            continue
        if len(known) < num_blocks:
            missing = min(set(range(1, num_blocks + 1)) - set(known))
            raise InvalidTable(
                f"{config.file} has no time of block {missing} on {tier} ({name}); a tier needs all"
                f" blocks 1 to {num_blocks}"
            )
        stage_s[tier] = tuple(seconds[tier, block - 1, block] for block in range(1, num_blocks + 1))

    # Times of single blocks allow a cut before any block, so all these cuts need a size. With only
    # `runs`, just the input needs one.
    needed = range(num_blocks) if any(stage_s.values()) else range(1)
    if unknown := [cut for cut in needed if cut not in own_sizes]:
        if unknown[0]:
            what = f"bytes after block {unknown[0]}"
        else:
            what = "size of the input: add a row with block 0 and its bytes, or input_bytes"
        raise InvalidTable(f"{config.file} has no {what}")

    exits = [_find_exit_shares(name, rows, end, num_blocks, config) for end in exit_ends]
    correct, taken = make_predictions(exits)
    has_early_exits = any(each.leaves for each in exits[:-1])
    return VariantProfile(
        stage_s=stage_s,
        head_s=dict.fromkeys(TIERS, (0.0,) * len(exit_ends)),
        cut_bytes=tuple(round(own_sizes.get(cut, 0)) for cut in range(num_blocks + 1)),
        accuracy={
            split: tuple(row.count("1") / len(row) for row in correct)
            for split in ("validation", "test")
        },
        correct=dict.fromkeys(("validation", "test"), correct),
        leakage=(1.0,) * (num_blocks + 1),
        size_bytes=0,
        exit_taken=dict.fromkeys(("validation", "test"), taken) if has_early_exits else {},
        stage_joules={
            tier: tuple(joules.get((tier, block, block + 1), 0.0) for block in range(num_blocks))
            for tier in TIERS
            if stage_s[tier] and any(place[0] == tier for place in joules)
        },
        runs={
            tier: {
                name_segment(start, stop): StagesCost(value, joules.get((tier, start, stop), 0.0))
                for (on, start, stop), value in seconds.items()
                if on == tier
            }
            for tier in TIERS
            if tier in together
        },
    )


def _find_exit_shares(
    name: str, rows: list[BlockMeasurement], end: int, num_blocks: int, config: TableConfig
) -> ExitShares:
    known = [each.exit for each in rows if each.stop == end and each.exit is not None]
    if known:
        return known[0]
    if end < num_blocks:
        raise InvalidTable(
            f"{config.file} has no accuracy of {name!r} after block {end}, where other variants"
            " have an exit"
        )
    return ExitShares(accuracy=1.0)


def _find_sizes(rows: Iterable[BlockMeasurement]) -> dict[int, float]:
    """Cut -> its bytes, from the first row that has them."""
    found: dict[int, float] = {}
    for each in rows:
        if each.num_bytes is not None:
            found.setdefault(each.stop, each.num_bytes)
    return found


def _compute_means(
    rows: Iterable[BlockMeasurement], field: str
) -> dict[tuple[Tier, int, int], float]:
    """(tier, start, stop) -> mean of a field over repeated measurements."""
    values = defaultdict(list)
    for each in rows:
        if each.tier is not None and (value := getattr(each, field)) is not None:
            values[each.tier, each.start, each.stop].append(value)
    return {place: fmean(found) for place, found in values.items()}


def _compute_whole_s(variants: Iterable[VariantProfile], tier: Tier) -> float:
    """Seconds of the whole model on a tier, with the first variant that runs there as a whole.

    The result is 1 if none does.
    """
    for info in variants:
        end = len(info.cut_bytes) - 1
        cuts = {"device": (end, end), "edge": (0, end), "cloud": (0, 0)}[tier]
        if info.can_run(cuts, end):
            return info.compute_s(tier, 0, end)
    return 1.0
