"""The process of `drlctl cameras`: a thread for each camera and each receiver, and their health."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
from prometheus_client import CollectorRegistry, Metric, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from drlctl.frontends.cameras.backlog import ResultLine
from drlctl.frontends.cameras.camera import Camera
from drlctl.frontends.cameras.config import (
    MQTT_SCHEMES,
    STDOUT,
    WEBHOOK_SCHEMES,
    CamerasConfig,
    get_scheme,
)
from drlctl.frontends.cameras.delivery import Delivery
from drlctl.frontends.cameras.receivers.base import Receiver
from drlctl.frontends.cameras.receivers.lines import STDOUT_DESCRIPTOR, LineWriter
from drlctl.frontends.cameras.receivers.mqtt import MqttPublisher
from drlctl.frontends.cameras.receivers.webhook import Webhook
from drlctl.frontends.cameras.reports import CamerasReport
from drlctl.runtime.host.passwords import hide_password

CHECK_S = 0.25
"""Time between two checks of all cameras and receivers."""
LIVE_S = 5.0
"""Time without a check after which the process counts as hung."""
SAVE_S = 30.0
"""While states stay the same, the reasons of problems are saved this often."""
CLOSING_S = 1.0
"""At the end, the cameras have this time for their last frames, and then the receivers."""


class CameraProcess:
    """Runs the cameras of a configuration. Any thread may read `report`, and its health.

    `address`: that of the device; empty for the one on this host.
    """

    def __init__(self, config: CamerasConfig, address: str = "") -> None:
        self.live_view = ""
        """The URL of the page, for reports."""
        self.report = CamerasReport(cameras=(), receivers=())
        self._is_stopping = False
        self._stopping = threading.Event()
        self._checked_at_s: float | None = None
        self.cameras = [
            Camera(name, camera, address, self._publish, self._stopping)
            for name, camera in config.cameras.items()
        ]

        # As in `drlctl cameras FILE | head`.
        on_broken_pipe = self.stop if len(config.receivers) == 1 else None
        self._deliveries = [
            Delivery(
                name,
                "standard output" if target == STDOUT else hide_password(target),
                self._make_receiver(target, on_broken_pipe),
            )
            for name, target in config.receivers.items()
        ]

        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    def _make_receiver(self, target: str, on_broken_pipe: Callable[[], None] | None) -> Receiver:
        if get_scheme(target) in MQTT_SCHEMES:
            return MqttPublisher(target, lambda: self.report.cameras)
        if get_scheme(target) in WEBHOOK_SCHEMES:
            return Webhook(target)
        if target == STDOUT:
            return LineWriter(STDOUT_DESCRIPTOR, on_broken_pipe)
        return LineWriter(Path(target))

    def _publish(self, line: ResultLine) -> None:
        for delivery in self._deliveries:
            delivery.backlog.put(line)

    def run(self, save: Callable[[CamerasReport], None]) -> CamerasReport:
        """Run until `stop`, or until all cameras are recordings whose results have arrived.

        `save` gets the report whenever a state changes. In the returned report, results that were
        still waiting count as dropped.
        """
        for camera in self.cameras:
            camera.start()
        self._check()  # a broker hears of the cameras as soon as it is connected
        for delivery in self._deliveries:
            delivery.start()

        try:
            self._supervise(save)
        finally:
            self._close()
        return self.report

    def _supervise(self, save: Callable[[CamerasReport], None]) -> None:
        saved_states = None
        saved_at_s = 0.0
        while not self._is_stopping:
            has_work = self._has_work()
            self._check()
            if not has_work:
                return

            parts = [part for _, part in self.report.list_parts()]
            states = [part.state for part in parts]
            is_old = time.monotonic() > saved_at_s + SAVE_S
            if states != saved_states or (is_old and any(part.has_problem for part in parts)):
                save(self.report)
                saved_states, saved_at_s = states, time.monotonic()
            time.sleep(CHECK_S)

    def _has_work(self) -> bool:
        if any(camera.is_running for camera in self.cameras):
            return True
        return any(delivery.backlog.num_unsent for delivery in self._deliveries)

    def _check(self) -> None:
        self.report = CamerasReport(
            cameras=tuple(camera.check() for camera in self.cameras),
            receivers=tuple(delivery.check() for delivery in self._deliveries),
            live_view=self.live_view,
        )
        self._checked_at_s = time.monotonic()

    def _close(self) -> None:
        self._stopping.set()
        _join_all(self.cameras)
        for delivery in self._deliveries:
            delivery.stop()
        _join_all(self._deliveries)

        for delivery in self._deliveries:
            delivery.backlog.drop_all()
        self._check()

    def stop(self) -> None:
        """Let `run` return. A signal handler may call it."""
        self._is_stopping = True

    def live(self) -> bool:
        """Whether the checks go on. A camera or receiver that is down does not count."""
        return self._checked_at_s is None or time.monotonic() < self._checked_at_s + LIVE_S

    def ready(self) -> bool:
        """Whether the cameras have been started."""
        return self._checked_at_s is not None and self.live() and not self._is_stopping

    def status(self) -> dict[str, object]:
        """The content of /status."""
        report = self.report
        return {"problems": report.describe_problems(), **msgspec.structs.asdict(report)}

    def exposition(self) -> bytes:
        """The content of /metrics."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """The metrics of cameras and receivers, for Prometheus."""
        report = self.report
        for kind, parts, outcomes in (
            ("camera", report.cameras, ("answered", "failed")),
            ("receiver", report.receivers, ("sent", "dropped")),
        ):
            up = GaugeMetricFamily(f"drlctl_{kind}_up", f"1 if the {kind} works.", labels=[kind])
            results = CounterMetricFamily(
                f"drlctl_{kind}_results", f"Results of the {kind}.", labels=[kind, "outcome"]
            )
            for part in parts:
                up.add_metric([part.name], part.state == "ok")
                for outcome in outcomes:
                    results.add_metric([part.name, outcome], getattr(part, outcome))
            yield from (up, results)


def _join_all(parts: Sequence[Camera | Delivery]) -> None:
    until_s = time.monotonic() + CLOSING_S
    for part in parts:
        part.join(max(0.0, until_s - time.monotonic()))
