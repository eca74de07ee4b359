"""Tests of OpenTelemetry traces, as they arrive over HTTP."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import msgspec
import pytest

from drlctl.operate.founding import prepare_site
from drlctl.releases.publishing import publish
from tests.support.live.processes import daemon, run_joined

pytest.importorskip("opentelemetry.exporter.otlp.proto.http", reason="needs the extra otel")

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from drlctl.client.client import Client
from drlctl.monitoring.traces import ENDPOINT_VARIABLE, Traces, build_spans, resolve_endpoint
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Breakdown, Outcome
from tests.support.live.processes import START_LIMIT_S

Receiver = tuple[str, list[tuple[str, Any]]]
"""Its URL, and the spans that it got, each with `service/name`."""


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    spans: list[tuple[str, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            for group in ExportTraceServiceRequest.FromString(
                self.rfile.read(int(self.headers["Content-Length"]))
            ).resource_spans:
                service = attribute(group.resource, "service.name").string_value
                spans.extend(
                    (f"{service}/{span.name}", span)
                    for scope in group.scope_spans
                    for span in scope.spans
                )

            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}", spans
        server.shutdown()


def attribute(owner: Any, key: str) -> Any:
    return next(each.value for each in owner.attributes if each.key == key)


def test_every_part_of_the_latency_is_in_a_span() -> None:
    """Also parts that are added to Breakdown later."""
    ones = {
        name: (1.0,) * len(zero) if isinstance(zero, tuple) else 1.0
        for name, zero in msgspec.structs.asdict(Breakdown()).items()
    }
    assert build_spans(Breakdown(**ones)).duration_s == Breakdown(**ones).total_s()


def test_spans_of_three_tiers_are_nested(receiver: Receiver) -> None:
    url, spans = receiver
    with contextlib.closing(Traces(url, "kitchen", 5)) as traces:
        traces.add(
            Outcome(
                request_id=1,
                status="ok",
                breakdown=Breakdown(decision_s=1, compute_s=(0, 2, 3), transfer_s=(4, 6)),
            )
        )

    names = {span.span_id: name for name, span in spans}
    zero_ns = min(span.start_time_unix_nano for _, span in spans)
    assert {
        name: (
            names.get(span.parent_span_id),
            (span.start_time_unix_nano - zero_ns) / 1e9,
            (span.end_time_unix_nano - zero_ns) / 1e9,
        )
        for name, span in spans
    } == {
        "drlctl-device/device": (None, 0, 16),
        "drlctl-device/decision": ("drlctl-device/device", 0, 1),
        "drlctl-device/uplink": ("drlctl-device/device", 1, 16),
        "drlctl-edge/edge": ("drlctl-device/uplink", 3, 14),
        "drlctl-edge/compute": ("drlctl-edge/edge", 3, 5),
        "drlctl-edge/wan": ("drlctl-edge/edge", 5, 14),
        "drlctl-cloud/cloud": ("drlctl-edge/wan", 8, 11),
        "drlctl-cloud/compute": ("drlctl-cloud/cloud", 8, 11),
    }
    assert len({span.trace_id for _, span in spans}) == 1


def test_failed_and_slow_requests_are_sent_but_not_absurd_ones(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.monitoring.traces.PERIOD_S", 100.0)
    url, spans = receiver
    with contextlib.closing(Traces(url, "kitchen", 3)) as traces:
        for number in (1, 3, 2):
            traces.add(Outcome(request_id=number, status="ok", latency_s=number))
        traces.add(Outcome(request_id=4, status="overload", message="the queue is full"))
        traces.add(
            Outcome(
                request_id=5,
                status="deadline",
                latency_s=1e308,
                breakdown=Breakdown(client_s=1e308),
            )
        )

    assert {
        attribute(span, "drlctl.request_id").int_value: span.status.message for _, span in spans
    } == {4: "the queue is full", 3: ""}


@pytest.mark.slow
def test_a_receiver_that_is_down_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    with contextlib.closing(Traces("http://127.0.0.1:1", "kitchen", 5)) as traces:
        traces.add(Outcome(request_id=1, status="ok"))
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    "url", ["collector:4318", "grpc://collector", "http://", "http://collector:port", "http://["]
)
def test_invalid_urls_are_refused(url: str) -> None:
    with pytest.raises(InvalidConfig, match="traces_url"):
        resolve_endpoint(url)


@pytest.mark.long
@pytest.mark.live
def test_a_device_sends_its_last_trace_before_it_ends(
    receiver: Receiver, digits_model: Path, tmp_path: Path
) -> None:
    url, spans = receiver
    prepare_site(tmp_path)
    publish(tmp_path, [digits_model], settings=[f"site.traces_url={url}"])
    with daemon(tmp_path) as controller, run_joined(controller, "device") as device:
        with Client(device.ready["address"]) as client:
            outcome = client.infer(
                Path(__file__).parents[3] / "examples" / "seven.png", deadline_s=START_LIMIT_S
            ).outcome
        assert device.stop(START_LIMIT_S) == 0

    compute = dict(spans)["drlctl-device/compute"]
    assert compute.end_time_unix_nano - compute.start_time_unix_nano == int(
        outcome.breakdown.compute_s[0] * 1e9
    )
    assert (
        attribute(dict(spans)["drlctl-device/device"], "drlctl.model").string_value == "digits-cnn"
    )


@pytest.mark.parametrize("is_same_receiver", [True, False])
def test_the_password_of_a_device_goes_only_to_its_receiver_and_into_no_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, is_same_receiver: bool
) -> None:
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            requests.append((self.path, self.headers["Authorization"]))
            self.close_connection = True  # the exporter logs that

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        own = f"{'127.0.0.1' if is_same_receiver else 'localhost'}:{server.server_port}"
        monkeypatch.setenv(ENDPOINT_VARIABLE, f"http://me:s3c%40ret@{own}/in?token=s3cret")
        monkeypatch.setattr("drlctl.monitoring.traces.EXPORT_TIMEOUT_S", 0.5)
        with contextlib.closing(Traces(f"http://127.0.0.1:{server.server_port}", "a", 1)) as traces:
            traces.add(Outcome(request_id=1, status="ok"))
        server.shutdown()

    with_password = ("/in?token=s3cret", "Basic bWU6czNjQHJldA==")
    assert set(requests) == {with_password if is_same_receiver else ("/v1/traces", None)}
    assert caplog.records
    assert "s3c" not in caplog.text
