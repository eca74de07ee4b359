"""The kinds of models that drlctl does not serve, each with the way forward."""

from __future__ import annotations

from drlctl.runtime.errors import InvalidModel

IS_GENERATIVE = (
    "is a generative model, which needs a loop of forward passes, whereas drlctl serves one per"
    " request; use a server made for it, such as Ollama or vLLM for a language model"
)
_REFUSALS = {
    ".ort": (
        "has ONNX Runtime's own format, which drlctl cannot read; give the ONNX file from which it"
        " was made"
    ),
    ".tflite": (
        "is a TFLite model, but drlctl runs ONNX; convert it with `python -m tf2onnx.convert"
        " --tflite FILE --output model.onnx`"
    ),
    ".gguf": (
        "is a GGUF model, but drlctl runs ONNX and does not generate text; serve it with Ollama or"
        " llama.cpp"
    ),
    "model_index.json": IS_GENERATIVE,  # a pipeline of diffusers
}
"""The end of a file's name -> why its model is refused."""


def check_formats(model: object, *files: str) -> None:
    """Raise InvalidModel if one of a model's file names shows that it cannot be served."""
    for ending, reason in _REFUSALS.items():
        if any(file.endswith(ending) for file in files):
            raise InvalidModel(f"{model} {reason}")
