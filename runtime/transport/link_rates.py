"""Rate traces of emulated links: constant, cellular, or replayed from measurements.

The emulated links and the simulators draw the same trace for the same configuration and seed. A
trace is piecewise constant on a grid of `GRID_S`, and repeats after its end.
"""

from __future__ import annotations

import math
import unicodedata
import zlib
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np

from drlctl.runtime.config.parsing import Config, FilePath
from drlctl.runtime.config.units import format_bandwidth
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages.common import Positive
from drlctl.runtime.storage.tables import Row, is_table_file, read_table
from drlctl.runtime.storage.text import read_text, report_skipped

GRID_S = 0.1
"""Time step of a trace."""
TRACE_S = 120.0
"""Length of a modelled trace before it repeats."""
LONGEST_TRACE_S = 86_400.0
"""A measured trace has its own length, up to this."""
FLOOR_BYTES_PER_S = 1.0
"""Lowest rate, also during outages, so that every transfer ends."""

_TIME_COLUMNS = ("t", "time_s", "seconds")
_RATE_COLUMNS = ("mbps", "Mbit/s")
_LINK_SALT = {"uplink": 1, "wan": 2}
_DIRECTION_SALT = {"up": 1, "down": 2}


class ConstantRate(Config, kw_only=True, tag_field="kind", tag="constant"):
    """A constant rate."""

    bytes_per_s: Positive = 12.5e6
    """Rate. 12.5e6 is 100 Mbit/s."""

    def describe(self) -> str:
        """The rate in words."""
        return f"constant {format_bandwidth(self.bytes_per_s, 3)}"


class CellularRate(Config, kw_only=True, tag_field="kind", tag="cellular"):
    """A rate that varies like a 4G uplink: log-normal around a median, with sudden fades.

    log(rate / median) is a first-order autoregressive process with standard deviation `sigma` and
    correlation time `memory_s`. Fades multiply the rate by `fade_factor`; a two-state Markov chain
    starts and ends them. This is a model, which repeats after 120 s. `trace` replays measurements.
    """

    median_bytes_per_s: Positive
    """Median rate."""
    sigma: Annotated[float, msgspec.Meta(ge=0, le=3)] = 0.5
    """Standard deviation of the logarithm of the rate."""
    memory_s: Positive = 3.0
    """Correlation time of the rate."""
    fade_every_s: Positive = 15.0
    """Mean time between fades."""
    fade_s: Positive = 1.0
    """Mean length of a fade."""
    fade_factor: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.2
    """Factor by which a fade multiplies the rate."""

    def describe(self) -> str:
        """The rate in words."""
        return (
            f"cellular, median {format_bandwidth(self.median_bytes_per_s, 3)}, log-deviation"
            f" {self.sigma:g}, fades"
        )


class TraceRate(Config, kw_only=True, tag_field="kind", tag="trace"):
    """Replays a file of measured traces, each with `t` in seconds and `mbps` in Mbit/s.

    The seed selects one of the matching traces, and the start in it. Times must not decrease. Each
    rate holds until the next time. An episode plays the whole trace, or one day of it, before it
    repeats.
    """

    path: FilePath
    """A .csv file with the columns `t` and `mbps`, or JSON lines with such lists; may be gzipped.

    The path is relative to the scenario file.
    """
    tech: str = ""
    """Use only traces with this `tech`. Default: all."""
    direction: str = ""
    """Use only traces with this `direction`. Default: all."""
    scale: Positive = 1.0
    """Factor by which the rates are multiplied."""
    from_start: bool = False
    """Whether an episode begins at the start of its trace."""

    def describe(self) -> str:
        """The rate in words."""
        return f"replay of {Path(self.path).name}" + (
            f" ({self.tech} {self.direction})" if self.tech else ""
        )


RateConfig = ConstantRate | CellularRate | TraceRate


def check_rate(config: RateConfig) -> None:
    """Raise InvalidConfig if no trace can be drawn.

    Reads the file of a TraceRate, and caches it.
    """
    if isinstance(config, TraceRate):
        _read_traces(config.path, config.tech, config.direction)


def draw_trace(config: RateConfig, seed: int, link: str, direction: str) -> np.ndarray:
    """One trace: float64 [steps], bytes per second on a grid of GRID_S.

    The same arguments give the same trace in all processes.
    """
    rng = np.random.default_rng(
        [seed & 0xFFFFFFFF, _derive_link_salt(link), _DIRECTION_SALT[direction]]
    )
    num = round(TRACE_S / GRID_S)
    match config:
        case ConstantRate():
            return np.full(num, config.bytes_per_s)
        case CellularRate():
            rates = _draw_cellular(config, rng, num)
        case TraceRate():
            rates = _replay(config, rng)
    return np.maximum(rates, FLOOR_BYTES_PER_S)


def _derive_link_salt(link: str) -> int:
    """Derive a link's seed from its name.

    A tier's first node has `uplink` or `wan`; others have names like `uplink:device-3`.
    """
    kind, _, owner = link.partition(":")
    return _LINK_SALT[kind] + (zlib.crc32(owner.encode()) << 8 if owner else 0)


def _draw_cellular(config: CellularRate, rng: np.random.Generator, num: int) -> np.ndarray:
    decay = math.exp(-GRID_S / config.memory_s)
    noise = rng.standard_normal(num) * math.sqrt(1 - decay**2)
    log_rate = _sum_with_decay(np.concatenate([[rng.standard_normal()], noise]), decay)[1:]
    fading = _mark_fades(rng.random(num), GRID_S / config.fade_every_s, GRID_S / config.fade_s)
    return (
        config.median_bytes_per_s
        * np.exp(config.sigma * log_rate)
        * np.where(fading, config.fade_factor, 1.0)
    )


def _sum_with_decay(values: np.ndarray, decay: float) -> np.ndarray:
    """sums[k] = decay * sums[k - 1] + values[k].

    Each pass doubles the number of values in a sum (Hillis and Steele, CACM 1986).
    """
    sums = values.copy()
    shift = 1
    while shift < len(sums):
        sums[shift:] += decay**shift * sums[:-shift]
        shift *= 2
    return sums


def _mark_fades(chances: np.ndarray, begin_below: float, end_below: float) -> np.ndarray:
    """Mark the steps that are in a fade.

    A fade begins at a chance below `begin_below`, and ends at one below `end_below`.
    """
    changes = np.zeros(len(chances), np.bool_)
    is_fading = False
    steps = np.flatnonzero(chances < max(begin_below, end_below))
    for step, chance in zip(steps.tolist(), chances[steps].tolist(), strict=True):
        if chance < (end_below if is_fading else begin_below):
            changes[step] = True
            is_fading = not is_fading
    return np.logical_xor.accumulate(changes)


def _replay(config: TraceRate, rng: np.random.Generator) -> np.ndarray:
    traces = _read_traces(config.path, config.tech, config.direction)
    times_s, bytes_per_s = traces[int(rng.integers(len(traces)))]
    start_s = 0.0 if config.from_start else rng.random() * times_s[-1]
    num = max(1, round(min(times_s[-1], LONGEST_TRACE_S) / GRID_S))
    grid_s = (start_s + np.arange(num) * GRID_S) % times_s[-1]
    return bytes_per_s[np.searchsorted(times_s, grid_s, side="right") - 1] * config.scale


class _Label(msgspec.Struct, frozen=True):
    """The properties by which a trace is selected."""

    tech: str | None = None
    direction: str | None = None

    def matches(self, tech: str, direction: str) -> bool:
        """Whether the trace has these properties. An empty one matches all."""
        pairs = ((tech, self.tech), (direction, self.direction))
        return all(not wanted or _fold(wanted) == _fold(own or "") for wanted, own in pairs)

    def lacks(self, tech: str, direction: str) -> bool:
        """Whether the trace does not state one of the properties that are asked for."""
        return bool((tech and not self.tech) or (direction and not self.direction))


class _Trace(msgspec.Struct, frozen=True):
    """The measurements of one trace."""

    t: list[float]
    mbps: list[float]

    def __post_init__(self) -> None:
        if len(self.t) != len(self.mbps) or len(self.t) < 2:
            raise ValueError(
                f"`t` and `mbps` need the same number of values, at least 2; got {len(self.t)} and"
                f" {len(self.mbps)}"
            )

        for index, (before, after) in enumerate(pairwise(self.t), start=1):
            if before > after:
                raise ValueError(
                    f"times must not decrease; got t[{index}] = {after} after {before}"
                )

        if self.t[0] == self.t[-1]:
            raise ValueError(f"a trace must last longer than 0 s; all of `t` is {self.t[0]}")
        if min(self.mbps) < 0:
            raise ValueError(
                f"rates must be >= 0; got mbps[{self.mbps.index(min(self.mbps))}] ="
                f" {min(self.mbps)}"
            )


@lru_cache(maxsize=8)
def _read_traces(path: str, tech: str, direction: str) -> tuple[tuple[np.ndarray, np.ndarray], ...]:
    """(seconds from the start, bytes per second) for each matching trace.

    Raises InvalidConfig with the line of an error.
    """
    read = _read_table_traces if is_table_file(path) else _read_json_traces
    traces = tuple(
        (np.array(trace.t) - trace.t[0], np.array(trace.mbps) * 1e6 / 8)
        for trace in read(Path(path), tech, direction)
    )
    if not traces:
        raise InvalidConfig(
            f"rate trace {path}: no line with tech={tech!r} and direction={direction!r}"
        )
    return traces


def _read_table_traces(path: Path, tech: str, direction: str) -> Iterator[_Trace]:
    """The matching traces of a CSV file. Rows with the same `tech` and `direction` are one."""
    labels = ("tech", "direction")
    table = read_table(path, [*_TIME_COLUMNS, *_RATE_COLUMNS, *labels], InvalidConfig)
    time, rate = table.find(_TIME_COLUMNS), table.find(_RATE_COLUMNS)
    if not time or not rate or rate == "MBps":  # these are megabytes
        raise InvalidConfig(
            f"rate trace {path}: expected the columns t, in seconds, and mbps, in Mbit/s; got"
            f" {', '.join(table.columns):.200}"
        )
    table.report_unused([time, rate, *labels])

    by_label: dict[_Label, list[Row]] = {}
    for row in table.rows:
        label = _Label(*(_fold(row.text(name)) if table.has(name) else None for name in labels))
        by_label.setdefault(label, []).append(row)

    for label, rows in by_label.items():
        if not _is_chosen(label, tech, direction, path):
            continue
        times_s = [row.parse_seconds(row.text(time), time) for row in rows]
        mbps = [row.number(rate) for row in rows]
        try:
            yield _Trace(times_s, mbps)
        except ValueError as exc:
            raise InvalidConfig(f"the rate trace from {rows[0].place} on: {exc}") from exc


def _is_chosen(label: _Label, tech: str, direction: str, path: Path) -> bool:
    """Whether a trace has these properties. If it does not say, the user is told."""
    if label.lacks(tech, direction):
        report_skipped(f"the rates in {path} that lack the `tech` or `direction` to choose by")
    return label.matches(tech, direction)


def _fold(label: str) -> str:
    """A label without the differences that typing makes, so that its rows stay one trace."""
    return unicodedata.normalize("NFKC", label).casefold().strip().rstrip(".")


def _read_json_traces(path: Path, tech: str, direction: str) -> Iterator[_Trace]:
    """The matching traces of a file with one in each line."""
    for number, text in enumerate(read_text(path, InvalidConfig).split("\n"), start=1):
        if text.strip() and (trace := _read_trace(text, tech, direction, path, number)):
            yield trace


def _read_trace(text: str, tech: str, direction: str, path: Path, line: int) -> _Trace | None:
    """The trace of one line; None if it does not match. Raises InvalidConfig."""
    try:
        if not _is_chosen(msgspec.json.decode(text, type=_Label), tech, direction, path):
            return None
        return msgspec.json.decode(text, type=_Trace)
    except msgspec.MsgspecError as exc:
        raise InvalidConfig(
            f"rate trace {path}, line {line}: {exc}; expected a JSON object with `t` (s) and"
            " `mbps`, lists of numbers without null and NaN: leave out the times of a gap, then the"
            " rate before it holds"
        ) from exc
