"""Reads the settings of added models that earlier versions have stored."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import OPTION, Settings
from drlctl.runtime.models.spec.zoo import ModelSpec


def update_origins(origins: dict[str, str]) -> dict[str, str]:
    """Stored origins, under the present names of their settings."""
    renamed = {"answer": "prediction_type"}
    return {renamed.get(name, name): origin for name, origin in origins.items()}


def infer_options(spec: ModelSpec) -> ModelOptions:
    """The options of a model from drlctl 0.3.0, which stored only their effects."""
    values: dict[str, Any] = asdict(spec.reading) | {
        "prediction_type": spec.prediction_type,
        "classes": spec.classes,
        "output": ",".join(spec.own_outputs[index].name for index in spec.reading.outputs),
        "sampling_rate_hz": spec.sampling_rate_hz,
        "standardise": spec.standardises_sounds,
    }
    if spec.images is not None:
        values |= asdict(spec.images) | {"size": spec.input.shape[2:]}

    dataset = spec.dataset or ""
    origins = update_origins(spec.origins)
    return ModelOptions(
        settings=Settings(
            **{name: value for name, value in values.items() if origins.get(name) == OPTION}
        ),
        data=dataset if spec.has_labels else "",
        samples="" if spec.has_labels else dataset,
        example=spec.example or "",
        weights=spec.weights or "",
        has_exits=spec.has_exits,
        epochs=spec.fit.epochs,
    )
