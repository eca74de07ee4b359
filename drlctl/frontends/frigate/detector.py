"""The replies to Frigate's requests, from a device or from the model file that Frigate has sent.

Frigate is a video recorder that sends frames to an object detector. server.py receives its
messages, and calls a Detector for each. In a handshake, Frigate names its model file, and sends
that file if the reply says that it is missing. Then it sends frames. A frame goes to the drlctl
device. If that is down or lacks the model, this process computes the frame, with a copy of the
device's model (standby.py) or with the received file (received.py).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.client.client import Client
from drlctl.client.responses import RequestFailed
from drlctl.frontends.frigate.decoding import LAYOUTS_OF_TYPE, read_objects, select_objects
from drlctl.frontends.frigate.device_watch import DeviceWatch
from drlctl.frontends.frigate.protocol import (
    READY,
    Header,
    check_model,
    describe_losses,
    encode_status,
    read_tensor,
    to_image,
    to_rows,
)
from drlctl.frontends.frigate.received import ReceivedModels
from drlctl.frontends.frigate.standby import StandbyModels
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidConfig, InvalidInput, PeerLost, UnknownModel
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.transport.addresses import is_local
from drlctl.runtime.transport.codecs.raw import Frame

ASK_AGAIN_S = 5.0
"""Time after which the device is asked again for a model that it did not have."""
DEADLINE_SHARE, LAST_SHARE = 0.8, 0.9
"""Shares of Frigate's timeout.

The first is a frame's deadline. At the second, Frigate gets no objects if there are none yet.
"""

LocalModel = Callable[[np.ndarray, str], tuple[np.ndarray, int, int]]
"""Frigate's tensor and model type -> the objects, and the frame's height and width."""


class Reply(NamedTuple):
    """The reply to a request of Frigate."""

    parts: list[bytes]
    is_local: bool = False
    """Whether this process has computed a frame in place of the device."""


class FrigateConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the server.

    Raises InvalidConfig for an address that other hosts can reach.
    """

    listen: str
    address: str = ""
    """The device's address; empty: the device of this host."""
    model: str = ""
    """The device's model for all frames; empty: the one with the name of Frigate's file."""
    timeout_s: float = 0.2
    """Frigate's `request_timeout_ms`."""
    tenant: str = ""
    max_similarity: float = 1.0
    exact: bool = False
    received: Path | None = None
    """Folder for the model files that Frigate sends; None: it may send none."""

    def __post_init__(self) -> None:
        if not is_local(self.listen):
            raise InvalidConfig(
                f"other hosts can reach {self.listen}, and Frigate's protocol has no keys; listen"
                " on ipc://PATH or on 127.0.0.1, and run this command on Frigate's host"
            )


class Detector:
    """The replies to Frigate's requests.

    Any thread may call its methods, which raise DrlctlError.
    """

    def __init__(self, config: FrigateConfig, client: Client) -> None:
        self._config = config
        self._client = client
        self._received = ReceivedModels(config.received) if config.received is not None else None
        self._missing: tuple[str, float, str] = ("", -math.inf, "")
        """The last model that the device lacked, until when that is cached, and the error."""
        self._standby = StandbyModels(config.address, LAST_SHARE * config.timeout_s)
        self.watch = DeviceWatch(config.address, client, self._standby)
        self._due_at_s: dict[int, float] = {}
        """Each thread that waits for the device -> when Frigate gets no objects for its frame."""
        self._computing = threading.Lock()
        self._local_s = 0.0
        """The time of the last frame that was computed here."""
        if config.model:  # then frames need no handshake
            self._standby.add(config.model)

    def handshake(self, file_name: str) -> bytes:
        """Tell whether the model is there.

        If not, Frigate sends its file, or reports that it cannot be loaded.
        """
        name = self._choose_model(file_name)
        self._standby.add(name)
        try:
            check_model(self._describe(name))
        except PeerLost as exc:
            log_state(
                "Frigate has connected, but the device is not reached",
                {"reason": str(exc)},
                "warning",
            )
        except InvalidInput as exc:
            if self._received is None and self._standby.get(name) is None:
                fix = (
                    "add Frigate's file with `drlctl models add` and give it to the device, or"
                    " name one of its models with --model"
                )
                log_state(
                    "Frigate's model is refused",
                    {"reason": str(exc), "fix": f"{fix}; then restart Frigate"},
                    "error",
                )
                # "available" keeps Frigate from sending its file.
                return encode_status(model_available=True, model_loaded=False)
        return self.accept_handshake(file_name)

    def accept_handshake(self, file_name: str) -> bytes:
        """The reply that lets Frigate go on.

        Frigate offers its file only now, so take it if allowed, unless a model is loaded here.
        """
        if self._received is not None and self._find_local_model(file_name) is None:
            return encode_status(model_available=False, model_loaded=False)
        return READY

    def receive(self, file_name: str, content: Frame) -> bytes:
        """Keep and load Frigate's file."""
        if self._received is None:
            raise InvalidInput("Frigate has sent a model, which needs --accept-models")
        self._received.add(file_name, bytes(content), self._choose_model(file_name))
        return encode_status(model_saved=True, model_loaded=True)

    def detect(self, file_name: str, header: Header, content: Frame, deadline_at_s: float) -> Reply:
        """The reply to a frame.

        `file_name`: the model file that the connection named in its handshake.
        """
        with self._client.count_refusal():
            tensor = read_tensor(header, content)

        name = self._choose_model(file_name)
        due_at_s = deadline_at_s + (LAST_SHARE - DEADLINE_SHARE) * self._config.timeout_s
        compute = self._find_local_model(file_name)
        if compute is None or self._is_device_usable():
            try:
                with self._wait_for_device(due_at_s):
                    return self._ask_device(name, tensor, header.model_type, deadline_at_s)
            except PeerLost:
                if compute is None:
                    raise
            except UnknownModel:
                if compute is None:
                    with self._client.count_refusal():
                        raise

        with self._take_turn(due_at_s):
            return Reply([to_rows(*compute(tensor, header.model_type))], is_local=True)

    def _is_device_usable(self) -> bool:
        """Whether the device is connected, and has replied to the earlier frames."""
        if not self._client.is_connected:
            self.watch.mark_down("it is not connected")
        elif time.perf_counter() >= min(self._due_at_s.copy().values(), default=math.inf):
            self.watch.mark_down("it has not replied to a frame")
        return not self.watch.is_down

    @contextmanager
    def _wait_for_device(self, due_at_s: float) -> Iterator[None]:
        """Let other frames see it if the device hangs during the block."""
        self._due_at_s[threading.get_ident()] = due_at_s
        try:
            yield
        except PeerLost as exc:
            if not isinstance(exc, RequestFailed):  # that would be a reply
                self.watch.mark_down(str(exc))
            raise
        finally:
            del self._due_at_s[threading.get_ident()]

    def _ask_device(
        self, name: str, tensor: np.ndarray, model_type: str, deadline_at_s: float
    ) -> Reply:
        manifest = self._describe(name)
        with self._client.count_refusal():
            check_model(manifest)
            image = to_image(tensor, manifest)

        layout = manifest.reading.boxes
        is_of_type = layout in LAYOUTS_OF_TYPE.get(model_type, ())
        needs_outputs = is_of_type and model_type == "rfdetr"
        response = self._client.infer(
            image,
            model=manifest.model,
            deadline_s=max(1e-3, deadline_at_s - time.perf_counter()),
            # Frigate is configured for the model, and sends its order.
            bgr=manifest.frame.spec.colours == "bgr",
            tenant=self._config.tenant,
            max_similarity=self._config.max_similarity,
            exact=self._config.exact,
            tensors=needs_outputs,
            duplicates=is_of_type and not needs_outputs,
        )

        size = image.shape[:2]
        if needs_outputs:
            found = read_objects(list(response.tensors.values()), manifest, model_type, size)
        else:
            found = np.array(
                [(*one.corners, one.number, one.probability) for one in response.objects]
            ).reshape(-1, 6)
            found = select_objects(found, layout, size) if is_of_type else found
        return Reply([*describe_losses(response.outcome.losses), to_rows(found, *size)])

    def _find_local_model(self, file_name: str) -> LocalModel | None:
        """The model that can replace the device: its own, or else Frigate's file."""
        if (copy := self._standby.get(self._choose_model(file_name))) is not None:
            return copy.detect
        if self._received is not None and self._received.has(file_name):
            return self._received.detect
        return None

    @contextmanager
    def _take_turn(self, due_at_s: float) -> Iterator[None]:
        """Compute one frame at a time, and drop a frame whose turn would come too late.

        Otherwise the frames of several detectors could make each other late.
        """
        left_s = due_at_s - time.perf_counter()
        if left_s <= 0 or not self._computing.acquire(timeout=max(0.0, left_s - self._local_s)):
            raise PeerLost("the device is down, and there was no time to compute the frame here")

        began_at_s = time.perf_counter()
        try:
            yield
            self._local_s = time.perf_counter() - began_at_s
        finally:
            self._computing.release()

    def _choose_model(self, file_name: str) -> str:
        return self._config.model or PurePosixPath(file_name).stem or "(no name)"

    def _describe(self, name: str) -> Manifest:
        missing, until_s, message = self._missing
        if name == missing and time.perf_counter() < until_s:
            raise UnknownModel(message)

        try:
            return self._client.describe(name)
        except UnknownModel as exc:
            self._missing = (name, time.perf_counter() + ASK_AGAIN_S, str(exc))
            raise
