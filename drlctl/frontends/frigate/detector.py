"""The replies to Frigate's requests, from a device or from the model file that Frigate has sent.

Frigate is a video recorder that sends frames to an object detector. server.py receives its
messages, and calls a Detector for each. In a handshake, Frigate names its model file, and sends
that file if the reply says that it is missing. Then it sends frames. A frame goes to the drlctl
device if that has the model. Otherwise the received file computes it in this process (received.py).
"""

from __future__ import annotations

import math
import time
from functools import partial
from pathlib import Path, PurePosixPath

import msgspec
import numpy as np

from drlctl.client.client import Client
from drlctl.client.responses import InferenceResponse
from drlctl.frontends.frigate.decoding import LAYOUTS_OF_TYPE, decode_outputs, select_objects
from drlctl.frontends.frigate.protocol import (
    READY,
    Header,
    describe_losses,
    encode_status,
    to_image,
    to_rows,
)
from drlctl.frontends.frigate.received import ReceivedModels
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidConfig, InvalidInput, InvalidTensor, PeerLost, UnknownModel
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.models.spec.preprocessing import describe_missing, list_missing
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.sockets import is_local

ASK_AGAIN_S = 5.0
"""Time after which the device is asked again for a model that it did not have."""


class FrigateConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the server.

    Raises InvalidConfig for an address that other hosts can reach.
    """

    listen: str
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

    def handshake(self, file_name: str) -> bytes:
        """Tell whether the model is there.

        If not, Frigate sends its file, or reports that it cannot be loaded.
        """
        try:
            self._describe(self._choose_model(file_name))
        except PeerLost as exc:
            log_state(
                "Frigate has connected, but the device is not reached",
                {"reason": str(exc)},
                "warning",
            )
            return self.answer_without_device(file_name)
        except InvalidInput as exc:
            if self._received is None:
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
            return self.answer_without_device(file_name)
        return READY

    def answer_without_device(self, file_name: str) -> bytes:
        """The reply to a handshake if the device may lack the model.

        Frigate offers its file only now, so take it if allowed.
        """
        wants_file = self._received is not None and not self._received.has(file_name)
        if wants_file:
            return encode_status(model_available=False, model_loaded=False)
        return READY

    def receive(self, file_name: str, content: Frame) -> bytes:
        """Keep and load Frigate's file."""
        if self._received is None:
            raise InvalidInput("Frigate has sent a model, which needs --accept-models")
        self._received.add(file_name, bytes(content), self._choose_model(file_name))
        return encode_status(model_saved=True, model_loaded=True)

    def detect(
        self, file_name: str, header: Header, content: Frame, deadline_at_s: float
    ) -> list[bytes]:
        """The parts of the reply to a frame.

        `file_name`: the model file that the connection named in its handshake.
        """
        with self._client.count_refusal():
            if len(content) != math.prod(header.shape) * np.dtype(header.dtype).itemsize:
                raise InvalidTensor(
                    f"expected the bytes of {header.dtype}{list(header.shape)}, got {len(content)}"
                    " bytes"
                )

            tensor = np.frombuffer(content, header.dtype).reshape(header.shape)
            try:
                manifest = self._describe(self._choose_model(file_name))
            except UnknownModel:
                if self._received is None or not self._received.has(file_name):
                    raise
                return [to_rows(*self._received.detect(tensor, header.model_type))]
            image = to_image(tensor, manifest)

        found, response = self._find_objects(image, manifest, header.model_type, deadline_at_s)
        return [*describe_losses(response.outcome.losses), to_rows(found, *image.shape[:2])]

    def _find_objects(
        self, image: np.ndarray, manifest: Manifest, model_type: str, deadline_at_s: float
    ) -> tuple[np.ndarray, InferenceResponse]:
        """The objects that Frigate would find.

        If the model is not of `model_type`, the objects that drlctl's own decoding finds.
        """
        height, width, _ = image.shape
        ask = partial(
            self._client.infer,
            image,
            model=manifest.model,
            deadline_s=max(1e-3, deadline_at_s - time.perf_counter()),
            # Frigate is configured for the model, and sends its order.
            bgr=manifest.frame.spec.colours == "bgr",
            tenant=self._config.tenant,
            max_similarity=self._config.max_similarity,
            exact=self._config.exact,
        )
        layout = manifest.reading.boxes
        is_of_type = layout in LAYOUTS_OF_TYPE.get(model_type, ())
        if is_of_type and model_type == "rfdetr":  # Frigate computes other scores than its maker
            response = ask(tensors=True)
            outputs = list(response.tensors.values())
            logits, boxes = (outputs[index] for index in manifest.reading.outputs)
            found = decode_outputs([boxes, logits], model_type, manifest.frame[:2])
            found[:, :4] = manifest.frame.to_image(found[:, :4], width, height, clip=False)
            return found, response

        response = ask(duplicates=is_of_type)
        found = np.array(
            [(*one.corners, one.number, one.probability) for one in response.objects]
        ).reshape(-1, 6)
        if is_of_type:
            found = select_objects(found, layout, (height, width))
        return found, response

    def _choose_model(self, file_name: str) -> str:
        return self._config.model or PurePosixPath(file_name).stem or "(no name)"

    def _describe(self, name: str) -> Manifest:
        missing, until_s, message = self._missing
        if name == missing and time.perf_counter() < until_s:
            raise UnknownModel(message)

        try:
            manifest = self._client.describe(name)
        except UnknownModel as exc:
            self._missing = (name, time.perf_counter() + ASK_AGAIN_S, str(exc))
            raise

        if unknown := list_missing(manifest.origins):
            raise InvalidInput(describe_missing(manifest.model, unknown))
        if not manifest.is_detector:
            raise InvalidInput(
                f"{manifest.model} is not a detector; add it with --prediction-type boxes"
            )
        return manifest
