"""Results and the states of cameras as MQTT messages, with paho-mqtt (the extra `mqtt`).

PREFIX/status           `online`, or `offline`, which is also the last will; retained
PREFIX/CAMERA/status    the camera's state, its start and its reason, as JSON; retained
PREFIX/CAMERA/result    the result of a frame
"""

from __future__ import annotations

import hashlib
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

import msgspec

from drlctl.frontends.cameras.backlog import ResultLine
from drlctl.frontends.cameras.receivers.base import TIMEOUT_S
from drlctl.frontends.cameras.reports import CameraReport

if TYPE_CHECKING:
    from paho.mqtt.client import Client as MqttClient
    from paho.mqtt.client import MQTTMessageInfo

DEFAULT_PREFIX = "drlctl"
PORTS = {"mqtt": 1883, "mqtts": 8883}
KEEPALIVE_S = 20
"""A broker sends the last will after one and a half times this silence."""
AT_LEAST_ONCE = 1
POLL_S = 0.1


class MqttPublisher:
    """Publishes to one broker. It has no thread of its own, and no queue beside the backlog.

    Args:
        url: Its path is the prefix of the topics.
        list_cameras: Gives the present states.
    """

    batch_size = 20
    """As many as paho has in flight. They share one round trip."""

    def __init__(self, url: str, list_cameras: Callable[[], Sequence[CameraReport]]) -> None:
        self._place = urlsplit(url)
        self._prefix = unquote(self._place.path).strip("/") or DEFAULT_PREFIX
        self._list_cameras = list_cameras
        self._client: MqttClient | None = None
        self._refusal = ""
        self._retained: dict[str, bytes] = {}
        """The states that this connection has published, by topic."""

    def send(self, lines: Sequence[ResultLine]) -> bool:
        """Connect if needed, and publish changed states and the results. Raises OSError."""
        try:
            client = self._client or self._connect()
            messages = self._publish_states(client)
            messages += [
                client.publish(f"{self._prefix}/{line.camera}/result", line.text, AT_LEAST_ONCE)
                for line in lines
            ]
            self._run(client, 0.0)  # keeps an idle connection alive
            self._run_until(client, lambda: all(map(_has_arrived, messages)))
        except Exception:
            self.close()
            raise
        return True

    def _connect(self) -> MqttClient:
        from paho.mqtt.client import Client as MqttClient
        from paho.mqtt.enums import CallbackAPIVersion

        def note_refusal(
            _client: object, _data: object, _flags: object, code: Any, _: object
        ) -> None:
            self._refusal = f"the broker refuses the connection: {code}" if code.is_failure else ""

        place = self._place
        self._refusal = ""
        self._retained = {}
        client = MqttClient(
            CallbackAPIVersion.VERSION2, self._make_id(), reconnect_on_failure=False
        )
        self._client = client
        client.on_connect = note_refusal
        client.connect_timeout = TIMEOUT_S
        client.will_set(f"{self._prefix}/status", b"offline", AT_LEAST_ONCE, retain=True)
        if place.username:
            client.username_pw_set(unquote(place.username), unquote(place.password or "") or None)
        if place.scheme == "mqtts":
            client.tls_set_context(ssl.create_default_context())

        client.connect(place.hostname or "", place.port or PORTS[place.scheme], KEEPALIVE_S)
        self._run_until(client, client.is_connected)
        return client

    def _make_id(self) -> str:
        """The same for each connection, so that a new one replaces a dead one at the broker.

        Otherwise, the last will of the dead one would follow the `online` of the new one.
        """
        names = [socket.gethostname(), self._prefix, *(each.name for each in self._list_cameras())]
        return f"drlctl{hashlib.sha256(repr(names).encode()).hexdigest()[:16]}"

    def _publish_states(self, client: MqttClient) -> list[MQTTMessageInfo]:
        states = {f"{self._prefix}/status": b"online"}
        for camera in self._list_cameras():
            state = {"state": camera.state, "since": camera.since, "reason": camera.reason}
            states[f"{self._prefix}/{camera.name}/status"] = msgspec.json.encode(state)

        changed = {
            topic: text for topic, text in states.items() if self._retained.get(topic) != text
        }
        self._retained = states
        return [
            client.publish(topic, text, AT_LEAST_ONCE, retain=True)
            for topic, text in changed.items()
        ]

    def _run_until(self, client: MqttClient, is_done: Callable[[], bool]) -> None:
        until_s = time.monotonic() + TIMEOUT_S
        while not is_done():
            if time.monotonic() > until_s:
                raise TimeoutError(f"the broker has not responded within {TIMEOUT_S:g} s")
            self._run(client, POLL_S)

    def _run(self, client: MqttClient, wait_s: float) -> None:
        if client.loop(wait_s):
            raise ConnectionError(self._refusal or "the connection to the broker is lost")

    def close(self) -> None:
        """End the connection without a goodbye, so that the broker publishes the last will."""
        if self._client is not None and (connection := self._client.socket()) is not None:
            connection.close()
        self._client = None


def _has_arrived(message: MQTTMessageInfo) -> bool:
    """A message that paho could not write has a code above 0, and its connection is lost."""
    return not message.rc and message.is_published()
