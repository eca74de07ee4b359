"""The inputs and outputs of the real models without any code of drlctl, for exactness.py.

Images are prepared by the makers' processors, or with OpenCV as in the makers' programs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
from PIL import Image
from scipy.io import wavfile

from benchmarks.models.real_models import NUM_TOKENS

Tensors = dict[str, np.ndarray]
"""The inputs or outputs of a model by name."""
SAMPLING_RATE_HZ = 16_000


def load_network(target: str) -> Callable[[Tensors], Tensors]:
    """An ONNX file in plain ONNX Runtime, or a model of the hub in PyTorch."""
    name = target.removeprefix("hf://")
    if not target.endswith(".onnx"):
        return partial(_run_module, _load_module(name))
    if target.startswith("hf://"):
        owner, repository, file = name.split("/", 2)
        target = import_module("huggingface_hub").hf_hub_download(f"{owner}/{repository}", file)

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = 3
    return partial(
        _run_session,
        onnxruntime.InferenceSession(target, options, providers=["CPUExecutionProvider"]),
    )


def _run_session(session: Any, inputs: Tensors) -> Tensors:
    names = [output.name for output in session.get_outputs()]
    return dict(zip(names, session.run(names, inputs), strict=True))


def _load_module(name: str) -> Any:
    if name.startswith("timm/"):
        return import_module("timm").create_model(f"hf-hub:{name}", pretrained=True).eval()
    transformers = import_module("transformers")
    [architecture] = transformers.AutoConfig.from_pretrained(name).architectures
    return getattr(transformers, architecture).from_pretrained(name).eval()


def _run_module(module: Any, inputs: Tensors) -> Tensors:
    torch = import_module("torch")
    with torch.no_grad():
        outputs = module(**{name: torch.tensor(values) for name, values in inputs.items()})
    if isinstance(outputs, torch.Tensor):
        return {"logits": outputs.numpy()}
    return {name: outputs[name].numpy() for name in ("logits", "pred_boxes") if name in outputs}


@cache
def _load_processor(kind: str, target: str, **options: Any) -> Any:
    repository = "/".join(target.removeprefix("hf://").split("/")[:2])
    return getattr(import_module("transformers"), kind).from_pretrained(repository, **options)


# ----------------------------------------------------------------
# From the model's target and a file to its inputs


def read_for_timm(target: str, file: Path) -> Tensors:
    timm = import_module("timm")
    published = timm.get_pretrained_cfg(target.removeprefix("hf://timm/")).to_dict()
    transform = timm.data.create_transform(
        **timm.data.resolve_data_config(pretrained_cfg=published)
    )
    return {"x": transform(Image.open(file).convert("RGB"))[None].numpy()}


def read_for_transformers(target: str, file: Path, **options: Any) -> Tensors:
    processor = _load_processor("AutoImageProcessor", target, backend="pil")
    return {
        "pixel_values": processor(Image.open(file).convert("RGB"), return_tensors="np", **options)[
            "pixel_values"
        ]
    }


def read_for_ultraface(_target: str, file: Path) -> Tensors:
    return {"input": (_read_bgr(file, 320, 240)[:, ::-1] - 127) / 128}


def read_for_yolov8(_target: str, file: Path, side: int = 320) -> Tensors:
    size = np.array(Image.open(file).size)
    width, height = np.rint(size * (side / size.max())).astype(int)
    left = (side - width) // 2
    top = (side - height) // 2
    padded = np.full((1, 3, side, side), 114, np.float32)
    padded[..., top : top + height, left : left + width] = _read_bgr(file, width, height)
    return {"images": padded[:, ::-1] / 255}


def read_for_yolox(_target: str, file: Path, side: int = 416) -> Tensors:
    size = np.array(Image.open(file).size)
    width, height = size * side // size.max()
    padded = np.full((1, 3, side, side), 114, np.float32)
    padded[..., :height, :width] = _read_bgr(file, width, height)
    return {"images": padded}


def read_for_captcha(_target: str, file: Path) -> Tensors:
    return {"input1": _read_bgr(file, 256, 64).mean(1, keepdims=True) / 127.5 - 1}


def read_for_paddle(_target: str, file: Path, height: int) -> Tensors:
    return {"x": _read_bgr(file, 320, height) / 127.5 - 1}


def _read_bgr(file: Path, width: int, height: int) -> np.ndarray:
    """Levels of 0 to 255, float32 [1, 3, height, width]."""
    cv2 = import_module("cv2")
    return (
        cv2.resize(cv2.imread(str(file)), (width, height))
        .transpose(2, 0, 1)[None]
        .astype(np.float32)
    )


def read_for_silero(_target: str, file: Path, window: int = 576) -> Tensors:
    """The window that ends with the loudest sample."""
    samples = wavfile.read(file)[1].astype(np.float32) / 2**15
    start = max(0, samples.argmax() + 1 - window)
    return {
        "input": samples[None, start : start + window],
        "state": np.zeros((2, 1, 128), np.float32),
        "sr": np.array(SAMPLING_RATE_HZ),
    }


def read_sound(target: str, file: Path) -> Tensors:
    samples = wavfile.read(file)[1].astype(np.float32) / 2**15
    return dict(
        _load_processor("AutoFeatureExtractor", target)(
            samples, sampling_rate=SAMPLING_RATE_HZ, return_tensors="np"
        )
    )


def read_text(target: str, file: Path) -> Tensors:
    tokenise = partial(
        _load_processor("AutoTokenizer", target), file.read_text(), return_tensors="np"
    )
    if target.endswith(".onnx"):
        return dict(tokenise())
    return dict(tokenise(padding="max_length", max_length=NUM_TOKENS, return_token_type_ids=False))


def read_for_magika(_target: str, file: Path) -> Tensors:
    """The first and the last 1,024 bytes, with the padding 256 between them."""
    content = file.read_bytes().strip()
    padding = [256] * 2 * (1024 - len(content))
    return {"bytes": np.array([[*content[:1024], *padding, *content[-1024:]]], np.int32)}
