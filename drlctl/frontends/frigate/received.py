"""The model file that Frigate has sent.

It runs whole in this process while the device is down, or has no model of that name.
"""

from __future__ import annotations

import hashlib
import shlex
from pathlib import Path

import numpy as np

from drlctl.frontends.frigate.decoding import decode_outputs
from drlctl.runtime.core.topology import TierConfig
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.host.limits import count_usable_cores
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.inference.boxes import SIZE_INPUT
from drlctl.runtime.inference.providers import CPU
from drlctl.runtime.inference.sessions import Graph, ProviderSession
from drlctl.runtime.storage.files import write_atomically

FILE_NAME = "frigate.onnx"


class ReceivedModels:
    """Keeps the latest model file from Frigate in `folder`.

    Its name comes from an untrusted peer, so it is never used as a path.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE_NAME
        self._loaded: tuple[str, ProviderSession] | None = None

    def has(self, file_name: str) -> bool:
        """Whether the file with this name is loaded."""
        return self._loaded is not None and self._loaded[0] == file_name

    def add(self, file_name: str, content: bytes, model: str) -> None:
        """Load and save a file.

        `model`: the name under which the device should get it. Raises InvalidModel and OSError.
        """
        try:
            # The file has all its weights (`{}`), and there are no inputs for a trial run (`list`
            # makes an empty one).
            threads = TierConfig().choose_threads(count_usable_cores())
            session = ProviderSession(Graph(file_name, content, {}, list, threads), (CPU,))
        except Exception as exc:  # the errors of ONNX Runtime have no common base
            raise InvalidModel(
                f"Frigate's file is no ONNX model that can be loaded: {exc}"
            ) from exc

        write_atomically(self._path, content)
        self._loaded = (file_name, session)
        add = [
            "drlctl",
            "models",
            "add",
            str(self._path),
            f"--name={model}",
            "--prediction-type",
            "boxes",
        ]
        details = {
            "sha256": hashlib.sha256(content).hexdigest(),
            "to_offload": f"{shlex.join(add)} --samples IMAGES",
        }
        log_state(
            "Frigate's model is loaded; it runs here if the device is down or lacks it",
            details,
            "warning",
        )

    def detect(self, tensor: np.ndarray, model_type: str) -> tuple[np.ndarray, int, int]:
        """The objects in Frigate's tensor, as rows of `find_objects`, and its height and width.

        Raises like `decode_outputs`, and the errors of ONNX Runtime.
        """
        assert self._loaded is not None, "the caller has asked `has`"
        session = self._loaded[1]
        height, width = tensor.shape[2:] if tensor.shape[1] == 3 else tensor.shape[1:3]
        feed = {session.session.get_inputs()[0].name: tensor}
        if model_type == "dfine":  # D-FINE detectors take the image's size as a second input
            feed[SIZE_INPUT] = np.array([[width, height]], np.int64)
        return decode_outputs(session.run(feed), model_type, (height, width)), height, width
