"""OpenTelemetry traces of a device's requests, with spans for device, edge and cloud.

Needs the extra `otel`.

An outcome has the durations on all tiers, so the device makes the whole trace after it has
answered, in a thread of its own. Durations are measured. Start times are not: steps follow each
other without gaps, and each direction of a link gets half of its time.
"""

from __future__ import annotations

import base64
import heapq
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Iterable
from importlib.metadata import version
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanKind, StatusCode, Tracer, set_span_in_context

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.passwords import hide_password
from drlctl.runtime.messages import ANSWERED, TIERS, Breakdown, Outcome, Tier

ENDPOINT_VARIABLE = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"
"""OpenTelemetry's variable, in which a device has the site's receiver with its password."""
PERIOD_S = 1.0
MAX_WAITING = 20_000
"""Most outcomes of one period from which traces are chosen."""
EXPORT_TIMEOUT_S = 2.0
"""Longest wait for the receiver.

It is short, because a node that stops waits for its last export.
"""
LOG_PERIOD_S = 60.0
"""Least time between two lines of the exporter in the log.

It complains each second while the receiver is down.
"""
LINKS = ("uplink", "wan")


class SpanTree(NamedTuple):
    """A span without its start time."""

    name: str
    tier: Tier
    duration_s: float
    kind: SpanKind = SpanKind.INTERNAL
    parts: tuple[SpanTree, ...] = ()


class SentOutcome(NamedTuple):
    """An outcome, and the time of day at which it was sent."""

    outcome: Outcome
    at_ns: int


def build_spans(times: Breakdown, index: int = 0) -> SpanTree:
    """The span of a request on the tier with this index.

    It contains those of the upstream tiers. Steps that took no time are left out.
    """
    tier = TIERS[index]
    on_device = tier == "device"
    durations_s = {
        "client": times.client_s if on_device else 0.0,
        "inspect": times.reuse_s[index],
        "preprocess": times.preprocess_s if on_device else 0.0,
        "decision": times.decision_s if on_device else 0.0,
        "queue": times.queue_s[index],
        "compute": times.compute_s[index],
        "codec": times.codec_s[index],
        "serialise": times.serialise_s[index],
    }
    parts = [SpanTree(name, tier, duration_s) for name, duration_s in durations_s.items()]
    if index < len(LINKS):
        upstream = build_spans(times, index + 1)
        waited_s = max(0.0, times.transfer_s[index]) + upstream.duration_s
        parts.append(
            SpanTree(
                LINKS[index], tier, waited_s, SpanKind.CLIENT, (upstream,) if upstream.parts else ()
            )
        )
    if on_device:
        parts.append(SpanTree("postprocess", tier, times.postprocess_s))

    taken = tuple(part for part in parts if part.duration_s > 0)
    return SpanTree(tier, tier, sum(part.duration_s for part in taken), SpanKind.SERVER, taken)


def select_worst(ended: Iterable[SentOutcome], number: int) -> list[SentOutcome]:
    """At most `number` requests: failed ones first, then the slowest."""
    return heapq.nlargest(
        number, ended, key=lambda one: (one.outcome.status != "ok", one.outcome.latency_s)
    )


def resolve_endpoint(url: str) -> str:
    """The URL with the standard path for traces, if it has no path. Raises InvalidConfig."""
    expected = (
        "site.traces_url must be the URL of a receiver of OTLP over HTTP, like"
        f" http://127.0.0.1:4318, got {hide_password(url)!r}"
    )
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError as exc:
        raise InvalidConfig(expected) from exc

    if not is_valid:
        raise InvalidConfig(expected)
    if parts.path.strip("/"):
        return url
    return parts._replace(path="/v1/traces").geturl()


def _make_exporter(site_url: str) -> OTLPSpanExporter:
    """The exporter to the site's receiver, with this device's own URL for it if it has one."""
    own_url = os.environ.get(ENDPOINT_VARIABLE, "")
    is_same_receiver = hide_password(own_url) == hide_password(site_url)
    parts = urlsplit(resolve_endpoint(own_url if is_same_receiver else site_url))

    headers = None
    if parts.username is not None:
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        headers = {"authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
    endpoint = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    return OTLPSpanExporter(endpoint, headers=headers, timeout=EXPORT_TIMEOUT_S)


class Traces:
    """Sends traces until it is closed. If the receiver is slow or down, traces are dropped."""

    def __init__(self, url: str, device: str, max_per_s: int) -> None:
        """`device`: the name of the node. Raises InvalidConfig for an invalid URL."""
        self._device = device
        self._max_per_s = max_per_s
        self._log_at_s = 0.0
        exporter = _make_exporter(url)
        logging.getLogger(OTLPSpanExporter.__module__).addFilter(self._may_log)
        self._processor = BatchSpanProcessor(exporter, schedule_delay_millis=PERIOD_S * 1e3)
        self._tracers = {tier: self._make_tracer(tier) for tier in TIERS}
        self._waiting: deque[SentOutcome] = deque(maxlen=MAX_WAITING)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="traces", daemon=True)
        self._thread.start()

    def add(self, outcome: Outcome) -> None:
        """Queue the outcome of a request that has just ended. Never waits."""
        self._waiting.append(SentOutcome(outcome, time.time_ns()))

    def close(self) -> None:
        """Send the last traces, and stop."""
        self._closed.set()
        self._thread.join()
        self._processor.shutdown()  # type: ignore[no-untyped-call]
        logging.getLogger(OTLPSpanExporter.__module__).removeFilter(self._may_log)

    def _may_log(self, _record: logging.LogRecord) -> bool:
        if time.monotonic() < self._log_at_s:
            return False
        self._log_at_s = time.monotonic() + LOG_PERIOD_S
        return True

    def _make_tracer(self, tier: Tier) -> Tracer:
        provider = TracerProvider(
            resource=Resource.create({"service.name": f"drlctl-{tier}"}), shutdown_on_exit=False
        )
        provider.add_span_processor(self._processor)
        return provider.get_tracer("drlctl", version("drlctl"))

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._closed.wait(PERIOD_S)
            for outcome, at_ns in select_worst(
                [self._waiting.popleft() for _ in range(len(self._waiting))], self._max_per_s
            ):
                root = build_spans(outcome.breakdown)
                # Clients and upstream nodes can claim any duration, but no span starts before 1970.
                if root.duration_s * 1e9 < at_ns:
                    self._record(root, at_ns - _count_ns(root), Context(), outcome)

    def _record(
        self, step: SpanTree, start_ns: int, parent: Context, outcome: Outcome | None = None
    ) -> None:
        """Record a span, with its parts in the middle of it. `outcome`: only for the root."""
        span = self._tracers[step.tier].start_span(
            step.name, parent, step.kind, start_time=start_ns
        )
        if outcome is not None:
            span.set_attributes({"drlctl.device": self._device, **_make_attributes(outcome)})
            if outcome.status not in ANSWERED:
                span.set_status(StatusCode.ERROR, outcome.message)

        at_ns = start_ns + (_count_ns(step) - sum(map(_count_ns, step.parts))) // 2
        for part in step.parts:
            self._record(part, at_ns, set_span_in_context(span))
            at_ns += _count_ns(part)
        span.end(start_ns + _count_ns(step))


def _count_ns(step: SpanTree) -> int:
    return int(step.duration_s * 1e9)


def _make_attributes(outcome: Outcome) -> dict[str, str | float]:
    """The span attributes of a request. They include neither its input nor its response."""
    decision = outcome.decision
    values: dict[str, str | float | None] = {
        "request_id": outcome.request_id,
        "status": outcome.status,
        "deadline_s": outcome.deadline_s,
        "model": decision.model if decision else None,
        "decision": decision.label() if decision else None,
        "decided_by": outcome.decided_by,
        "exit": outcome.exit,
        "reused": outcome.reused,
        "tenant": outcome.tenant or None,
        "uplink_bytes": outcome.link_bytes[0],
    }
    return {f"drlctl.{name}": value for name, value in values.items() if value is not None}
