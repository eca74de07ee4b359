"""Accuracy against the bytes that leave the device, for picture formats and inner cuts."""

from __future__ import annotations

from typing import Any, NamedTuple

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Axes, Figure, legend_below, plain_log
from drlctl.experiments.studies.policies.figures.data import PlotData
from drlctl.runtime.profiling.profile import Profile, read_bits
from drlctl.runtime.transport.codecs import is_for_pictures

SPLIT = "test"
MIN_RANGE = 0.2
"""Least range of accuracies on the axis, so that differences without meaning look small."""


class Sent(NamedTuple):
    """One way to send a request, with the full network behind it."""

    name: str
    """The picture format, `file`, or `cut 3`."""
    num_bytes: float
    accuracy: float
    device_s: float
    """Time of the device: to decode and encode the picture, or to compute its stages."""


def accuracy_by_bytes(data: PlotData) -> Figure | None:
    """A line for the picture formats of each variant, and a cross for each of its inner cuts."""
    profile = data.profile
    if profile is None or not profile.takes_pictures:
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 3.4))
    axes = figure.subplots()
    variants = list(profile.variants)
    smallest = min(variants, key=lambda variant: sum(one.num_bytes for one in inner_cuts(profile, variant)))
    for number, variant in enumerate(variants):
        shade = (palette.LEARNED, *palette.POLICIES.values())[number % (1 + len(palette.POLICIES))]
        formats = picture_formats(profile, variant)
        inner = inner_cuts(profile, variant)
        axes.plot(*_points(formats), marker="o", markersize=3, linewidth=1, color=shade, label=variant)
        axes.plot(*_points(inner), marker="x", markersize=4, linestyle="none", markeredgewidth=0.8, color=shade)
        if number == 0:
            for index, one in enumerate(formats):
                above = sum(abs(one.accuracy - other.accuracy) < MIN_RANGE / 20 for other in formats[index + 1 :])
                _label(axes, one, (4, -3 - 8 * above), ha="left", va="top")
        if variant == smallest:
            for one in _useful(inner):
                _label(axes, one, (0, 5), ha="center", va="bottom", rotation=90)
    axes.set(xscale="log", xlabel="kB that leave the device", ylabel="accuracy, %")
    axes.margins(x=0.15, y=0)
    lowest, highest = axes.get_ylim()
    span = max(highest - lowest, 100 * MIN_RANGE)
    axes.set_ylim(highest - 1.1 * span, highest + 0.4 * span)
    axes.set_yticks([tick for tick in axes.get_yticks() if highest - span <= tick <= 100])
    plain_log(axes.xaxis)
    legend_below(figure, *axes.get_legend_handles_labels())
    return figure


def _points(sent: list[Sent]) -> tuple[list[float], list[float]]:
    return [one.num_bytes / 1e3 for one in sent], [100 * one.accuracy for one in sent]


def _label(axes: Axes, one: Sent, offset: tuple[int, int], **style: Any) -> None:
    text = f"{one.name}, {1e3 * one.device_s:.0f} ms"
    axes.annotate(text, (one.num_bytes / 1e3, 100 * one.accuracy), offset, textcoords="offset points", fontsize=6, **style)


def _useful(inner: list[Sent]) -> list[Sent]:
    """Cuts that send fewer bytes than every earlier one."""
    return [one for number, one in enumerate(inner) if all(one.num_bytes < earlier.num_bytes for earlier in inner[:number])]


def picture_formats(profile: Profile, variant: str) -> list[Sent]:
    """The picture as it is and in each measured format, the smallest first."""
    info = profile.variants[variant]
    files = profile.files
    num_bytes = files.mean_bytes(SPLIT) if files else float(info.cut_bytes[0])
    fixed_s, per_byte_s = files.decode_s["device"] if files else (0.0, 0.0)
    found = [Sent("file" if files else "raw", num_bytes, info.accuracy[SPLIT][-1], 0.0)]
    for codec, measured in info.codecs.items():
        if is_for_pictures(codec):
            device_s = fixed_s + per_byte_s * num_bytes + measured.encode_s["device"][0]
            accuracy = float(read_bits(measured.correct[SPLIT][0][-1]).mean()) if measured.correct else info.accuracy[SPLIT][-1]
            found.append(Sent(codec, float(measured.cut_bytes[0]), accuracy, device_s))
    return sorted(found, key=lambda one: one.num_bytes)


def inner_cuts(profile: Profile, variant: str) -> list[Sent]:
    """The tensors of each inner cut as they are."""
    info = profile.variants[variant]
    return [
        Sent(f"cut {cut}", float(info.cut_bytes[cut]), info.accuracy[SPLIT][-1], sum(info.stage_s["device"][:cut]))
        for cut in range(1, profile.exit_ends[-1])
    ]
