"""A plain inference server: ONNX Runtime behind HTTP, with one worker and a bounded queue.

With --server it runs on a device. It then asks the least busy server, and computes itself if that
is full, fails, or is silent for half of the deadline. This file uses nothing of drlctl, so it also
gives the untouched model's responses.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import json
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
from aiohttp import ClientError, ClientSession, web
from PIL import Image

ResponseBody = dict[str, Any]
MEAN = np.array([0.485, 0.456, 0.406], np.float32)
STD = np.array([0.229, 0.224, 0.225], np.float32)
MIN_CONFIDENCE, MAX_OVERLAP = 0.25, 0.7


class PlainModel:
    """A classifier with ImageNet's normalisation, or a YOLOv8. Its input has a fixed size."""

    def __init__(self, file: Path) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(file, options)
        self._input = self._session.get_inputs()[0]
        self._side = self._input.shape[-1]
        self._is_detector = len(self._session.get_outputs()[0].shape) == 3

    def _resize(self, image: Image.Image) -> Image.Image:
        return image.convert("RGB").resize((self._side, self._side), Image.Resampling.BILINEAR)

    def prepare(self, image: Image.Image) -> dict[str, np.ndarray]:
        values = np.asarray(self._resize(image), np.float32) / 255
        if not self._is_detector:
            values = (values - MEAN) / STD
        return {self._input.name: values.transpose(2, 0, 1)[None]}

    def shrink(self, file: bytes) -> bytes:
        """The image as a JPEG file with the size of the input."""
        smaller = io.BytesIO()
        self._resize(Image.open(io.BytesIO(file))).save(smaller, "JPEG", quality=90)
        return smaller.getvalue()

    def answer(self, file: bytes) -> ResponseBody:
        """The class or the objects, with the names that drlctl's JSON has."""
        image = Image.open(io.BytesIO(file))
        output = self._session.run(None, self.prepare(image))[0][0]
        if not self._is_detector:
            return {"prediction": str(output.argmax()), "objects": []}
        sides = np.tile(image.size, 2)
        objects = [
            {"number": number, "corners": ((box / self._side).clip(0, 1) * sides).tolist()}
            for number, box in find_boxes(output)
        ]
        return {"prediction": None, "objects": objects}


class PlainEncoder(PlainModel):
    """The model of sequences.py, with requests and responses of the Open Inference Protocol."""

    def answer(self, file: bytes) -> ResponseBody:
        tokens = np.array([json.loads(file)["inputs"][0]["data"]], np.int64)
        return {"outputs": [{"data": self._session.run(None, {"tokens": tokens})[0][0].tolist()}]}


def load_model(file: Path) -> PlainModel:
    return PlainEncoder(file) if file.stem == "encoder" else PlainModel(file)


def find_boxes(output: np.ndarray) -> list[tuple[int, np.ndarray]]:
    """Class and corners of each object in [4 + classes, candidates], after suppressing overlaps."""
    candidates = output[:, output[4:].max(axis=0) > MIN_CONFIDENCE].T
    kept: list[tuple[int, np.ndarray]] = []
    for row in sorted(candidates, key=lambda row: -row[4:].max()):
        number = int(row[4:].argmax())
        box = np.concatenate([row[:2] - row[2:4] / 2, row[:2] + row[2:4] / 2])
        if all(
            measure_overlap(box, other) <= MAX_OVERLAP
            for its_number, other in kept
            if its_number == number
        ):
            kept.append((number, box))
    return kept


def measure_overlap(one: np.ndarray, other: np.ndarray) -> float:
    shared = (np.minimum(one[2:], other[2:]) - np.maximum(one[:2], other[:2])).clip(0).prod()
    return float(shared / ((one[2:] - one[:2]).prod() + (other[2:] - other[:2]).prod() - shared))


class Rival:
    """The handlers of one process."""

    def __init__(self, options: argparse.Namespace, session: ClientSession) -> None:
        self._options = options
        self._session = session
        self._model = load_model(options.model)
        self._cheap = load_model(options.cheap) if options.cheap else self._model
        self._worker = ThreadPoolExecutor(1)
        self._num_own = 0
        self._sent_at_s: dict[str, list[float]] = {server: [] for server in options.server}
        self._tls = ssl.create_default_context(cafile=options.certificate)
        self._tls.check_hostname = False

    async def infer(self, request: web.Request) -> web.Response:
        file = await request.read()
        if self._sent_at_s:
            response = await self._offload(file, float(request.query["deadline_s"]))
        else:
            is_cheap = request.headers.get("Backend", "").endswith("-cheap")
            response = await self._compute(file, self._options.queue, is_cheap=is_cheap)
        return web.json_response(response or {}, status=200 if response else 503)

    async def report_ready(self, _: web.Request) -> web.Response:
        return web.Response()

    async def _compute(
        self, file: bytes, queue: int, *, is_cheap: bool = False
    ) -> ResponseBody | None:
        if self._num_own >= queue:
            return None
        self._num_own += 1
        try:
            response = await asyncio.wrap_future(
                self._worker.submit((self._cheap if is_cheap else self._model).answer, file)
            )
        finally:
            self._num_own -= 1
        return response | {"parameters": {"computed_on": self._options.name, "exact": not is_cheap}}

    async def _ask(
        self, server: str, file: bytes, began_s: float, deadline_s: float
    ) -> ResponseBody | None:
        if self._options.shrink:
            file = self._model.shrink(file)
        try:
            async with (
                asyncio.timeout(deadline_s),
                self._session.post(
                    server, data=file, ssl=self._tls, raise_for_status=True
                ) as reply,
            ):
                response: ResponseBody = await reply.json()
                response["parameters"]["exact"] = not self._options.shrink
                return response
        except ClientError, TimeoutError:
            return None
        finally:
            self._sent_at_s[server].remove(began_s)

    async def _offload(self, file: bytes, deadline_s: float) -> ResponseBody | None:
        began_s = time.monotonic()
        queue = self._options.queue
        server, sent_at_s = min(self._sent_at_s.items(), key=lambda item: len(item[1]))
        is_full = (
            len(sent_at_s) >= self._options.room
            or began_s - min(sent_at_s, default=began_s) > deadline_s / 2
        )
        if is_full and self._num_own < queue:
            return await self._compute(file, queue)

        sent_at_s.append(began_s)
        remote = asyncio.create_task(self._ask(server, file, began_s, deadline_s))
        await asyncio.wait([remote], timeout=deadline_s / 2)
        if remote.done() and remote.result():
            return remote.result()
        if time.monotonic() - began_s > deadline_s / 10:  # too late to wait behind another request
            queue = 1

        for attempt in asyncio.as_completed(
            [remote, asyncio.create_task(self._compute(file, queue))]
        ):
            if response := await attempt:
                return response
        return None


async def serve(options: argparse.Namespace) -> None:
    async with ClientSession() as session:
        rival = Rival(options, session)
        app = web.Application()
        app.add_routes(
            [
                web.post("/v2/models/{model}/infer", rival.infer),
                web.get("/ready", rival.report_ready),
            ]
        )
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True)
        await runner.setup()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(options.certificate)
        await web.TCPSite(runner, "0.0.0.0", options.port + 1, ssl_context=tls).start()
        await web.TCPSite(runner, "0.0.0.0", options.port).start()
        await asyncio.Event().wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("model", type=Path)
    parser.add_argument("certificate", type=Path)
    parser.add_argument("port", type=int, help="for HTTP; the next one is for HTTPS")
    parser.add_argument("queue", type=int, help="most requests that it computes or queues")
    parser.add_argument("--server", action="append", default=[], metavar="URL")
    parser.add_argument(
        "--room", type=int, default=4, help="requests on a server from which the device helps"
    )
    parser.add_argument(
        "--cheap", type=Path, help="the model for requests whose header Backend ends in -cheap"
    )
    parser.add_argument(
        "--shrink", action="store_true", help="send images with the size of the model's input"
    )
    asyncio.run(serve(parser.parse_args()))
