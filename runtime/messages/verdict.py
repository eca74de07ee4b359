"""The SLO verdict: whether a device can meet its SLO, with its servers and without them.

A device makes one for each model (runtime/core/device/verdict.py), and sends it with its reports.
`drlctl up`, `join`, `release` and `status` print it. The structs are arrays on the wire, because
reports count towards the traffic budget.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Literal, get_args

import msgspec

from drlctl.runtime.config.units import format_bandwidth, format_number, format_seconds
from drlctl.runtime.host.advice import quote
from drlctl.runtime.messages.common import Count, Fraction, Name, NotNegative

MAX_VERDICTS = 8
"""The most models in a report. Those with the worst verdicts come first."""
MAX_SERVERS = 4
"""The most servers in a verdict."""

ServerState = Literal["usable", "too slow", "unmeasured", "unavailable", "too large", "forbidden"]
Outage = Literal["full model", "variant", "unknown", "late", "no response"]
"""How a device responds without its servers, from the best case to the worst.

In the first two cases, it is on time.
"""
Remedy = Literal["", "samples", "degrade", "policy", "hardware"]

SERVER_TEXTS: dict[ServerState, str] = {
    "too slow": "too slow for the SLO",
    "unmeasured": "not measured yet",
    "unavailable": "not available",
    "too large": "the full model does not fit its memory",
    "forbidden": "not used, because of the privacy limit",
}
REMEDIES: dict[Remedy, str] = {
    "samples": (
        "Smaller variants need about 100 samples with varied predictions.\n"
        "Run: drlctl release {model} --degrade --samples FOLDER"
    ),
    "degrade": "To allow smaller variants, run: drlctl release --degrade",
    "policy": "To use all machines and variants, run: drlctl release {model} --policy pretrained",
    "hardware": "Use a smaller model or faster machines, or raise the SLO with --slo.",
}
"""What to do about a verdict. A command ends its line, so that users can copy it."""


class ServerTime(msgspec.Struct, frozen=True, array_like=True):
    """What one server can do for the device with the full model."""

    name: Name
    state: ServerState
    compute_s: NotNegative | None = None
    """The time of a request there, without the network."""
    needed_bytes_per_s: NotNegative | None = None
    """The least bandwidth of the device's link with which a request meets the SLO."""

    def describe(self) -> str:
        """The state in words."""
        if self.needed_bytes_per_s is None:
            return SERVER_TEXTS.get(self.state, self.state)
        return f"needs {format_bandwidth(self.needed_bytes_per_s)} or more to meet the SLO"


class DeviceTime(msgspec.Struct, frozen=True, array_like=True):
    """One way in which the device can compute a request alone."""

    losses: Annotated[str, msgspec.Meta(max_length=200)]
    """The name of its lossy choice, such as `int8-160`; empty for the full model."""
    compute_s: NotNegative
    max_rate_per_s: NotNegative
    """The most requests per second that the device can compute in this way."""
    agreement: Fraction | None = None
    """Its agreement with the full model, as estimated from the samples; None without them."""


class SloVerdict(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The verdict for one model on one device. Its times are those of idle machines."""

    model: Name
    slo_s: NotNegative
    is_emulated: bool
    input_bytes: Count
    is_input_assumed: bool
    """Whether no request has arrived yet. Otherwise `input_bytes` is the size of the last one."""
    rate_per_s: NotNegative
    """The recent rate of the device's requests."""
    uplink_bytes_per_s: NotNegative | None
    """The bandwidth at the last measurement; None before the first, and during an outage."""
    full_model: DeviceTime | None
    """None if the device has not measured the full model, or cannot compute it."""
    servers: Annotated[tuple[ServerTime, ...], msgspec.Meta(max_length=MAX_SERVERS)]
    outage: Outage
    fallback: DeviceTime | None = None
    """The most accurate way that is on time in an outage, or else the fastest allowed one."""
    max_degraded: Fraction = 1.0
    """The largest share of responses that may come from the fallback."""
    remedy: Remedy = ""
    least_s: NotNegative | None = None
    """If no machine can meet the SLO, the latency on the fastest."""
    takes_images: bool = False
    video_bytes_per_s: NotNegative | None = None
    """If the last input was a frame that goes as its source's packets, the traffic of all videos.

    `input_bytes` is then the size of its stream's large frames.
    """

    @property
    def is_measured(self) -> bool:
        """Whether all available machines have measured the model."""
        return self.outage != "unknown" and all(one.state != "unmeasured" for one in self.servers)

    @property
    def severity(self) -> tuple[bool, int, float]:
        """A key by which the worst verdict comes last."""
        device_s = self.full_model.compute_s if self.full_model else 0.0
        return self.least_s is not None, get_args(Outage).index(self.outage), device_s

    def describe(self, device: str) -> list[str]:
        """The lines that commands print. `device` says whose verdict it is."""
        emulated = " (emulated)" if self.is_emulated else ""
        inputs = self._describe_inputs()
        heading = f"{self.model} on {device}{emulated}: SLO {format_slo(self.slo_s)}, {inputs}"

        device_s = self.full_model.compute_s if self.full_model else None
        rows = [("device", device_s, self._describe_full_model())]
        rows += [(server.name, server.compute_s, server.describe()) for server in self.servers]
        width = max(len(name) for name, _, _ in rows)
        lines = [
            f"{name:<{width}}  {format_seconds(time_s):>8}  {text}" for name, time_s, text in rows
        ]

        if any(server.needed_bytes_per_s is not None for server in self.servers):
            lines += self._qualify_bandwidth()
        if self.uplink_bytes_per_s is not None:
            lines.append(f"The uplink last measured {format_bandwidth(self.uplink_bytes_per_s)}.")
        if self.least_s is None:
            lines += self._describe_outage()
        else:
            lines.append(
                f"SLO infeasible: the fastest machine needs {format_seconds(self.least_s)}."
            )
        lines += self._describe_remedy()
        return [heading, *(f"  {line}" for line in lines)]

    def describe_infeasible(self, device: str) -> str:
        """The sentence for the site's list of problems, if no machine can meet the SLO."""
        remedy = " ".join(self._describe_remedy())
        return (
            f"SLO infeasible on {device}: {self.model} needs {format_seconds(self.least_s)} or more"
            f" on the fastest machine, but the SLO is {format_slo(self.slo_s)}. {remedy}"
        )

    def _describe_inputs(self) -> str:
        if self.video_bytes_per_s is not None:
            return f"video of {format_bandwidth(self.video_bytes_per_s)}"
        size = f"{self.input_bytes / 1e3:,.1f} kB"
        return f"assumed inputs of {size}" if self.is_input_assumed else f"last input {size}"

    def _qualify_bandwidth(self) -> list[str]:
        if self.video_bytes_per_s is not None:
            return ["That is for exact responses. A slower link gives fewer, or degraded ones."]
        if self.is_input_assumed and self.takes_images:
            return ["That is for raw pixels. Video and small JPEG files need far less."]
        return []

    def _describe_remedy(self) -> list[str]:
        return REMEDIES.get(self.remedy, "").format(model=quote(self.model)).splitlines()

    def _describe_full_model(self) -> str:
        if self.full_model is None:
            return "not measured yet" if self.outage == "unknown" else "cannot run the full model"
        if self.outage == "full model":
            return "meets the SLO"
        if self.outage == "no response":
            return "not used by the policy"
        if self.full_model.compute_s > self.slo_s:
            return "too slow for the SLO"
        if self.rate_per_s > self.full_model.max_rate_per_s:
            return f"too slow for the present {_format_rate(self.rate_per_s)}"
        return "too close to the SLO to rely on"

    def _describe_outage(self) -> list[str]:
        fallback = self.fallback
        if self.outage == "unknown":
            return ["Outage: no verdict until the device has measured the model."]
        if fallback is None and self.full_model is not None:
            return ["Outage: requests will fail, because the policy has no failover."]
        if fallback is None:
            return ["Outage: requests will fail, because the device cannot compute them."]

        way = fallback.losses or "the full model"
        if self.outage == "late":
            return [
                f"Outage: expect late responses; {way} takes {format_seconds(fallback.compute_s)}."
            ]

        lines = [f"Outage: on time with {way}, for up to {_format_rate(fallback.max_rate_per_s)}."]
        if fallback.losses:
            agrees = ""
            if fallback.agreement:
                agrees = f", and agrees with the full model on about {fallback.agreement:.0%}"
            lines.append(f"{way} takes {format_seconds(fallback.compute_s)}{agrees}.")
        if self.max_degraded < 1:
            lines.append(f"Beyond {self.max_degraded:.0%} degraded responses, the rest are late.")
        return lines


SloVerdicts = Annotated[tuple[SloVerdict, ...], msgspec.Meta(max_length=MAX_VERDICTS)]


class VerdictSummary(msgspec.Struct, frozen=True):
    """The worst verdict for one model among several devices."""

    device: str
    worst: SloVerdict
    num_devices: Count
    """The number of devices that have a verdict for the model."""

    def describe(self) -> list[str]:
        """The lines that commands print."""
        if self.num_devices == 1:
            return self.worst.describe(self.device)
        return self.worst.describe(f"{self.device}, the worst of {self.num_devices} devices")


def summarise_verdicts(devices: Mapping[str, Iterable[SloVerdict]]) -> tuple[VerdictSummary, ...]:
    """A summary for each model of the named devices, the worst first."""
    by_model: dict[str, list[tuple[str, SloVerdict]]] = {}
    for device, verdicts in devices.items():
        for verdict in verdicts:
            by_model.setdefault(verdict.model, []).append((device, verdict))

    summaries = [
        VerdictSummary(*max(found, key=lambda pair: pair[1].severity), num_devices=len(found))
        for found in by_model.values()
    ]
    summaries.sort(key=lambda summary: summary.worst.severity, reverse=True)
    return tuple(summaries[:MAX_VERDICTS])


def format_slo(slo_s: float) -> str:
    """An SLO with all digits that its owner may have given it."""
    return format_seconds(slo_s, digits=7)


def _format_rate(rate_per_s: float) -> str:
    return f"{format_number(rate_per_s, digits=2)} requests/s"
