"""Copies of the device's detectors, which compute Frigate's frames while the device is down.

They come from the release files of a device on this host, so they need no running device. They are
loaded in advance, because loading takes longer than Frigate waits for a frame.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from functools import lru_cache
from pathlib import Path

import numpy as np

from drlctl.client.request_inputs import to_input
from drlctl.frontends.frigate.decoding import read_objects
from drlctl.frontends.frigate.protocol import check_model, to_image
from drlctl.runtime.artifacts.manifest import Manifest, parse_manifest
from drlctl.runtime.artifacts.release import ReleasedModel, read_release
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.artifacts.store import ArtifactStore, StoredModel
from drlctl.runtime.core.topology import TierConfig
from drlctl.runtime.errors import (
    DrlctlError,
    MissingFile,
    OutOfMemory,
    SystemFailure,
    describe_error,
)
from drlctl.runtime.host.limits import count_usable_cores, read_free_memory_bytes
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.predictions import is_prediction
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.release_record import ReleaseRecord, name_record
from drlctl.runtime.transport.addresses import from_this_host
from drlctl.site.folder import is_occupied
from drlctl.site.local_nodes import list_machines
from drlctl.site.machine import Machine

log = logging.getLogger(__name__)

MAX_MODELS = 4
"""Most models that are kept loaded. Frigate usually names one."""
RETRY_S = 60.0
"""Time after which a version that has failed to load is tried again."""
MEMORY_FACTOR = 4
"""Free memory that a copy needs, in multiples of its files.

Loading takes about twice their size, and as much again stays for the device.
"""
CANNOT_LOAD = "frames will be lost while the device is down, because its model cannot be loaded"


class StandbyModel:
    """The full variant of a detector, on this host's CPU. Raises like `Engine.load`."""

    def __init__(self, manifest: Manifest, store: ArtifactStore) -> None:
        self.manifest = manifest
        self._engine = Engine(StoredModel(manifest, store))
        self._engine.num_threads = TierConfig().choose_threads(count_usable_cores())
        self._engine.load(manifest.full_variant, *manifest.whole_segment)

    def detect(self, tensor: np.ndarray, model_type: str) -> tuple[np.ndarray, int, int]:
        """The objects in Frigate's tensor, as the device finds them, and its height and width.

        Raises InvalidTensor, and SystemFailure for broken outputs.
        """
        manifest = self.manifest
        image = to_image(tensor, manifest)
        height, width, _ = image.shape
        start, stop, exit = manifest.whole_segment
        pixels = to_input(image, manifest, bgr=manifest.frame.spec.colours == "bgr").tensors
        outputs = self._engine.run(manifest.full_variant, start, stop, exit, pixels)
        if not is_prediction(manifest, manifest.full_variant, exit, outputs):
            raise SystemFailure(
                "the detector's outputs have the wrong type or shape, or are not finite"
            )
        return read_objects(outputs, manifest, model_type, (height, width)), height, width

    def measure_s(self) -> float:
        """Warm the model up, and return the time of a frame."""
        image = np.zeros((*self.manifest.frame[:2], 3), np.uint8)
        self.detect(image, "")
        began_at_s = time.perf_counter()
        self.detect(image, "")
        return time.perf_counter() - began_at_s


class StandbyModels:
    """The copies of the models that Frigate has named. Thread-safe.

    Args:
        address: The device's address; empty for the device of this host.
        limit_s: The longest time that a frame may take.
    """

    def __init__(self, address: str, limit_s: float) -> None:
        self.names: deque[str] = deque(maxlen=MAX_MODELS)
        """The models that Frigate has named."""
        self._address = split_address(address)[0]
        self._limit_s = limit_s
        self._device: tuple[Path, Machine] | None = None
        self._loaded: dict[str, StandbyModel] = {}
        self._retry_at_s: dict[ReleasedModel, float] = {}
        self._following = threading.Lock()

    def get(self, name: str) -> StandbyModel | None:
        """The copy of a model; None if there is none."""
        return self._loaded.get(name)

    def add(self, name: str) -> None:
        """Keep a copy of this model from now on. It returns when the first attempt has ended."""
        with self._following:
            if name not in self.names:
                self.names.append(name)
        self.follow()

    def follow(self) -> None:
        """Load the versions of the device's present release. Failures are logged."""
        with self._following:
            try:
                found = self._read_release()
            except (DrlctlError, OSError) as exc:
                log.debug("the device's release cannot be read: %s", exc)
                return
            if found is None:  # `drlctl up` deletes its files when it stops, so the copies stay
                return

            models, store = found
            versions = {one.model: one.version for one in models if one.model in self.names}
            self._loaded = {
                name: copy
                for name, copy in self._loaded.items()
                if copy.manifest.version == versions.get(name)
            }
            for model in models:
                is_missing = model.model in versions and model.model not in self._loaded
                if is_missing and time.monotonic() >= self._retry_at_s.get(model, 0.0):
                    self._load(model, store)

    def _read_release(self) -> tuple[tuple[ReleasedModel, ...], ArtifactStore] | None:
        """The models that the device serves or will start with, and its files; None if unknown."""
        if (device := self._find_device()) is None:
            return None

        folder, machine = device
        files = folder / "files"
        ref = ReleaseRecord(files / name_record("device", machine.controller)).last
        if ref is None:
            return None
        return _open_release(files, ref.sha256)

    def _find_device(self) -> tuple[Path, Machine] | None:
        """The device that runs, or else the one that ran last. None if it is on another host."""
        devices = [
            (folder, machine)
            for folder, machine in list_machines().items()
            if machine.membership.tier == "device"
            and self._address in ("", from_this_host(machine.listen))
        ]
        running = next((device for device in devices if is_occupied(device[0])), None)
        self._device = running or self._device or next(iter(devices), None)
        return self._device

    def _load(self, model: ReleasedModel, store: ArtifactStore) -> None:
        details: dict[str, str | float] = {"model": model.model, "version": model.version}
        try:
            copy = StandbyModel(_read_manifest(model, store), store)
            frame_s = copy.measure_s()
        except Exception as exc:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
            self._retry_at_s[model] = time.monotonic() + RETRY_S
            log_state(CANNOT_LOAD, details | {"reason": describe_error(exc)}, "warning")
            return

        self._loaded = self._loaded | {model.model: copy}
        details["frame_ms"] = round(frame_s * 1e3, 1)
        if frame_s < self._limit_s:
            log_state("the model is ready to run here while the device is down", details)
        else:
            fix = "raise Frigate's request_timeout_ms and --timeout above that time"
            log_state(
                "frames will be lost while the device is down, because the model is too slow here",
                details | {"fix": fix},
                "warning",
            )


@lru_cache(maxsize=1)  # reading a file of the store also writes its time of use
def _open_release(files: Path, sha256: str) -> tuple[tuple[ReleasedModel, ...], ArtifactStore]:
    """The models of a release in a device's store, and that store. Raises DrlctlError."""
    store = NodeConfig(name="device", tier="device", store_dir=str(files)).open_store()
    if (data := store.read(sha256)) is None:
        raise MissingFile(f"the release {sha256[:12]} in {files} is missing or corrupt")
    return read_release(data).models, store


def _read_manifest(model: ReleasedModel, store: ArtifactStore) -> Manifest:
    """The manifest of a detector whose copy fits the memory. Raises DrlctlError."""
    if (data := store.read(model.manifest.sha256)) is None:
        raise MissingFile(f"the manifest of {model.model} is missing or corrupt")
    manifest = parse_manifest(data, f"the manifest of {model.model}")
    check_model(manifest)

    others = manifest.variants.keys() - {manifest.full_variant}
    file_bytes = sum(file.num_bytes for file in list_files(manifest, "device", absent=others))
    needed_bytes = MEMORY_FACTOR * file_bytes
    if needed_bytes > (free_bytes := read_free_memory_bytes()):
        raise OutOfMemory(
            f"a second copy needs {needed_bytes / 1e6:.0f} MB of free memory, got"
            f" {free_bytes / 1e6:.0f} MB"
        )
    return manifest
