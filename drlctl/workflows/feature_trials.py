"""Small real uses of each feature, by which `drlctl doctor` tells whether its packages work.

Each trial runs in a process of its own, because a broken package can crash the one that imports it.
None opens a network connection.
"""

from __future__ import annotations

import io
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

TIMEOUT_S = 300.0
"""A small board takes minutes for its first import of torch and transformers."""


class Trial(NamedTuple):
    """A use of a feature."""

    extra: str
    """The extra that installs its packages; empty if drlctl always has them."""
    action: str
    """What it does, to follow "can" or "cannot"."""
    run: Callable[[Path], None]
    """Gets an empty folder. Raises if the feature does not work."""


def run_trials(extra: str) -> str:
    """Try the features of an extra in a new process. Returns the first problem, or nothing."""
    command = [sys.executable, "-P", "-m", __name__, extra]
    try:
        done = subprocess.run(
            command, capture_output=True, errors="replace", timeout=TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        return f"its trial did not end within {TIMEOUT_S:g} s"

    if done.returncode == 0:
        return ""
    if done.returncode == 1:
        return done.stderr.strip().rpartition("\n")[2] or "its trial failed"
    return f"its trial crashed with the exit code {done.returncode}"


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise ValueError(f"got {found!r}, expected {expected!r}")


def _run_model(_: Path) -> None:
    from onnxruntime import InferenceSession, datasets

    session = InferenceSession(
        datasets.get_example("sigmoid.onnx"), providers=["CPUExecutionProvider"]
    )
    [output] = session.run(None, {"x": np.zeros((3, 4, 5), np.float32)})
    _expect(round(float(output.mean()), 3), 0.5)


def _decode_image(_: Path) -> None:
    from PIL import Image

    from drlctl.runtime.media.images import read_image

    content = io.BytesIO()
    Image.new("RGB", (8, 8), "white").save(content, "JPEG")
    _expect(read_image(content.getvalue(), "RGB").getpixel((0, 0)), (255, 255, 255))


def _tokenize_text(_: Path) -> None:
    from drlctl.runtime.artifacts.tensor_types import TensorType
    from drlctl.runtime.artifacts.text_input import TextInput, tokenize

    content = {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": {"type": "Whitespace"},
        "model": {"type": "WordLevel", "vocab": {"?": 0, "a": 1, "b": 2}, "unk_token": "?"},
    }
    spec = TextInput(tokenizer=zlib.compress(msgspec.json.encode(content)), max_tokens=4)
    ids = TensorType(name="input_ids", dtype="int64", shape=(1, None))
    _expect(tokenize(spec, ["a b c a b"], [ids]).tensors[0].tolist(), [[1, 2, 0, 1]])


def _sign_message(_: Path) -> None:
    from drlctl.runtime.keys.identity import OwnKey, generate_seed, is_signed

    key = OwnKey(generate_seed())
    _expect(is_signed(b"message", key.sign(b"message"), key.public), expected=True)


def _read_onnx_file(folder: Path) -> None:
    import onnx

    from drlctl.runtime.models.graph.onnx_file import read_graph

    text = '<ir_version: 8, opset_import: ["": 17]> net (float[1] x) => (float[1] y) {y = Relu(x)}'
    onnx.save(onnx.parser.parse_model(text), folder / "net.onnx")
    _expect(read_graph(folder / "net.onnx").graph.node[0].op_type, "Relu")


def _compile_function(_: Path) -> None:
    import numba

    _expect(numba.njit(lambda number: number + 1)(1), 2)


def _resample_sound(_: Path) -> None:
    from scipy.signal import resample_poly

    _expect(len(resample_poly(np.ones(8), 1, 2)), 4)


def _train_agent(folder: Path) -> None:
    from stable_baselines3 import PPO
    from stable_baselines3.common.logger import Logger

    agent = PPO("MlpPolicy", "CartPole-v1", n_steps=4, batch_size=4, n_epochs=1, device="cpu")
    agent.set_logger(Logger(str(folder), []))
    _expect(agent.learn(4).num_timesteps, 4)


def _export_network(_: Path) -> None:
    import torch

    from drlctl.runtime.models.learn.export import export_graph

    _expect(len(export_graph(torch.nn.Linear(2, 2), torch.ones(1, 2)).graph.output), 1)


def _load_transformers(folder: Path) -> None:
    import torch
    import transformers

    from drlctl.runtime.models.added.hub import network

    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1])
    transformers.ResNetForImageClassification(config).save_pretrained(folder)
    _expect(network(str(folder))(torch.ones(1, 3, 16, 16))["logits"].shape, (1, 2))


def _run_timm(_: Path) -> None:
    import timm
    import torch

    network = timm.create_model("test_resnet", num_classes=2).eval()
    _expect(network(torch.ones(1, 3, 32, 32)).shape, (1, 2))


def _draw_figure(folder: Path) -> None:
    from matplotlib.figure import Figure

    from drlctl.experiments.output.style import write_figure

    figure = Figure(figsize=(1, 1))
    figure.text(0, 0, "trial")
    _expect(write_figure(folder / "figure", lambda: figure)[1:4], b"PNG")


def _decode_video(folder: Path) -> None:
    import av

    from drlctl.runtime.media.video import read_frames

    white = av.VideoFrame.from_ndarray(np.full((16, 16, 3), 255, np.uint8), format="rgb24")
    with av.open(folder / "white.avi", "w") as video:
        track = video.add_stream("mpeg4", rate=1, width=16, height=16)
        video.mux(track.encode(white) + track.encode())
    frames = read_frames(str(folder / "white.avi"))
    _expect([bool(frame.pixels.min() > 240) for frame in frames], [True])


def _make_mqtt_client(_: Path) -> None:
    from paho.mqtt.client import Client
    from paho.mqtt.enums import CallbackAPIVersion

    _expect(Client(CallbackAPIVersion.VERSION2).is_connected(), expected=False)


def _start_tracer(_: Path) -> None:
    from drlctl.monitoring.traces import Traces

    Traces("http://127.0.0.1:4318", "trial", 1).close()  # without a trace, it does not connect


def _write_curve(folder: Path) -> None:
    from tensorboard.summary import Writer

    writer = Writer(str(folder))
    writer.add_scalar("cost", 1.0, step=0)
    writer.close()
    _expect(len(list(folder.iterdir())), 1)


def _encode_announcement(_: Path) -> None:
    from zeroconf import ServiceInfo

    from drlctl.runtime.transport.discovery import SERVICE

    info = ServiceInfo(SERVICE, f"trial.{SERVICE}", 1, properties={b"a": b"b"})
    _expect(info.text, b"\x03a=b")


def _define_task(_: Path) -> None:
    import ray

    _expect(callable(ray.remote(lambda: None).remote), expected=True)


def _load_fleet_environment(_: Path) -> None:
    import_module("drlctl.envs.multi_agent")


def _load_nvml_bindings(_: Path) -> None:
    import_module("pynvml")


TRIALS = (
    Trial("", "run a model", _run_model),
    Trial("", "decode an image", _decode_image),
    Trial("", "tokenize a text", _tokenize_text),
    Trial("", "sign a message", _sign_message),
    Trial("site", "read an ONNX file", _read_onnx_file),
    Trial("site", "compile a function", _compile_function),
    Trial("site", "resample a sound", _resample_sound),
    Trial("train", "train an agent", _train_agent),
    Trial("train", "export a network", _export_network),
    Trial("report", "draw a figure", _draw_figure),
    Trial("hub", "load a network of transformers", _load_transformers),
    Trial("timm", "run a network of timm", _run_timm),
    Trial("video", "decode a video", _decode_video),
    Trial("mqtt", "make an MQTT client", _make_mqtt_client),
    Trial("otel", "start a tracer", _start_tracer),
    Trial("tensorboard", "write a curve", _write_curve),
    Trial("mdns", "encode an announcement", _encode_announcement),
    Trial("ray", "define a task", _define_task),
    Trial("pettingzoo", "load the fleet's environment", _load_fleet_environment),
    Trial("nvidia", "load NVIDIA's bindings", _load_nvml_bindings),
)


def _main(extra: str) -> None:
    for trial in (each for each in TRIALS if each.extra == extra):
        with tempfile.TemporaryDirectory() as folder:
            try:
                trial.run(Path(folder))
            except Exception as exc:  # noqa: BLE001  # a broken package can raise anything
                reason = " ".join(str(exc).split())
                sys.exit(f"\ncannot {trial.action}: {type(exc).__name__}: {reason}")


if __name__ == "__main__":
    _main(sys.argv[1])
