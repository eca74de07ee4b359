"""Tests of the settings that makers publish with their models."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.added.published import (
    CONFIG,
    PREPROCESSOR,
    PROCESSOR,
    find_config_folder,
    read_published_settings,
)
from drlctl.runtime.models.spec.settings import ASSUMED, Settings, merge

YOLO = {"task": "detect", "imgsz": "[320, 640]", "names": "{0: 'cat', 1: \"o'clock\"}"}
PETS = {"1": "dog", "0": "cat"}
PHOTOGRAPH = Image.fromarray(
    np.random.default_rng(0).integers(0, 256, (301, 437, 3), dtype=np.uint8)
)


def read(folder: Path, files: dict[str, Any]) -> tuple[Settings, dict[str, str]]:
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))
    return merge(read_published_settings(folder, {}))


def prepared(settings: Any) -> np.ndarray:
    """The network's input for PHOTOGRAPH, which is wider than high."""
    height, width = settings.size
    resample = Image.Resampling[settings.interpolation.upper()]
    if settings.fit == "stretch":
        image = PHOTOGRAPH.resize((width, height), resample)
    else:
        aspect = 1 if settings.fit == "squash" else PHOTOGRAPH.width / PHOTOGRAPH.height
        image = PHOTOGRAPH.resize((int(settings.resize * aspect), settings.resize), resample)
        left, top = (
            round(rest / 2) if settings.rounding == "even" else rest // 2
            for rest in np.subtract(image.size, (width, height)).tolist()
        )
        image = image.crop((left, top, left + width, top + height))

    pixels = np.asarray(image)[:, :, :: -1 if settings.colours == "bgr" else 1]
    return ((pixels * settings.scale - settings.mean) / settings.std).transpose(2, 0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        *(
            (kind, {})
            for kind in (
                "ViT",
                "Beit",
                "Siglip",
                "Bit",
                "CLIP",
                "ConvNext",
                "MobileNetV1",
                "MobileNetV2",
                "Segformer",
                "RTDetr",
            )
        ),
        ("ViT", {"size": 32, "do_rescale": False, "do_normalize": False, "resample": 1}),
        ("ViT", {"size": [32, 48], "image_mean": 0.25, "rescale_factor": 0.5}),
        ("DeiT", {"size": 224}),
        ("DeiT", {}),
        ("CLIP", {"size": 65, "crop_size": 32}),
        ("ConvNext", {"size": 224, "crop_pct": 0.9}),
        ("MobileViT", {"size": 288}),
    ],
)
def test_images_are_those_of_transformers(kind: str, keys: dict[str, Any], tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="needs the extra `hub`")
    settings, origins = read(
        tmp_path, {PREPROCESSOR: {"image_processor_type": f"{kind}ImageProcessor", **keys}}
    )
    processor = getattr(transformers, f"{kind}ImageProcessorPil").from_pretrained(tmp_path)
    assert ASSUMED not in origins.values()
    np.testing.assert_allclose(
        prepared(settings), processor(PHOTOGRAPH)["pixel_values"][0], atol=1e-4
    )


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"crop_pct": 0.95, "interpolation": "bilinear"},
        {"crop_mode": "squash", "crop_pct": 1.0},
        {"crop_mode": "squash", "crop_pct": 0.9},
    ],
)
def test_images_and_names_are_those_of_timm(keys: dict[str, Any], tmp_path: Path) -> None:
    timm = pytest.importorskip("timm", reason="needs the extra `timm`")
    settings, origins = read(
        tmp_path, {CONFIG: {"num_classes": 1000, "pretrained_cfg": {"tag": "a1_in1k", **keys}}}
    )
    transform = timm.data.create_transform(
        **timm.data.resolve_data_config(pretrained_cfg=timm.models.PretrainedCfg(**keys).to_dict())
    )
    assert ASSUMED not in origins.values()
    assert settings.classes[1] == "goldfish, Carassius auratus"
    np.testing.assert_allclose(prepared(settings), transform(PHOTOGRAPH), atol=1e-4)


def test_convnext_crops_a_share(tmp_path: Path) -> None:
    """The file of microsoft/resnet-50."""
    settings, origins = read(
        tmp_path,
        {PREPROCESSOR: {"feature_extractor_type": "ConvNextFeatureExtractor", "size": 224}},
    )
    assert (settings.size, settings.fit, settings.resize, settings.rounding) == (
        (224, 224),
        "crop",
        256,
        "down",
    )
    assert set(origins.values()) == {PREPROCESSOR}


def test_the_type_of_the_model_names_the_processor(tmp_path: Path) -> None:
    """The file of google/vit-base-patch16-224 names no class."""
    settings, origins = read(tmp_path, {PREPROCESSOR: {"size": 32, "image_mean": [0.25] * 3}})
    assert (settings.mean, settings.std, settings.interpolation) == ((0.25,) * 3, None, None)
    assert (origins["mean"], origins["fit"]) == (PREPROCESSOR, ASSUMED)
    settings, origins = read(tmp_path, {CONFIG: {"model_type": "vit"}})
    assert (settings.size, settings.std, settings.interpolation, origins["fit"]) == (
        (32, 32),
        (0.5,) * 3,
        "bilinear",
        PREPROCESSOR,
    )


@pytest.mark.parametrize(
    ("file", "content", "setting"),
    [
        (PREPROCESSOR, {"image_processor_type": "DetrImageProcessor"}, "fit"),
        (PREPROCESSOR, {"image_processor_type": "DeiTImageProcessor", "size": [256, 320]}, "fit"),
        (PREPROCESSOR, {"image_processor_type": "MobileViTImageProcessor"}, "fit"),
        (PREPROCESSOR, {"image_processor_type": "ViTImageProcessor", "do_resize": False}, "fit"),
        (
            PREPROCESSOR,
            {"image_processor_type": "ViTImageProcessor", "resample": 5},
            "interpolation",
        ),
        (
            PREPROCESSOR,
            {
                "image_processor_type": "RTDetrImageProcessor",
                "pad_size": {"height": 700, "width": 700},
            },
            "size",
        ),
        (
            PREPROCESSOR,
            {"image_processor_type": "EfficientNetImageProcessor", "image_mean": 0.5},
            "mean",
        ),
        (
            PREPROCESSOR,
            {"feature_extractor_type": "WhisperFeatureExtractor", "sampling_rate": 16000},
            "sampling_rate_hz",
        ),
        (CONFIG, {"pretrained_cfg": {"crop_mode": "border"}}, "fit"),
        (CONFIG, {"pretrained_cfg": {"tag": "birds"}, "num_classes": 1000}, "classes"),
        (CONFIG, {"id2label": {"0": "LABEL_0", "1": "LABEL_1"}}, "classes"),
        (CONFIG, {"id2label": {"1": "cat", "2": "dog"}}, "classes"),
    ],
)
def test_what_is_not_certain_is_assumed_or_left_out(
    file: str, content: dict[str, Any], setting: str, tmp_path: Path
) -> None:
    assert read(tmp_path, {file: content})[1].get(setting, ASSUMED) == ASSUMED


def test_sound(tmp_path: Path) -> None:
    settings, _ = read(
        tmp_path,
        {
            PREPROCESSOR: {
                "feature_extractor_type": "Wav2Vec2FeatureExtractor",
                "sampling_rate": 8000,
            }
        },
    )
    assert settings == Settings(sampling_rate_hz=8000, standardise=True)


@pytest.mark.parametrize(
    ("architecture", "keys", "prediction_type", "boxes"),
    [
        ("ViTForImageClassification", {"problem_type": None}, "class", None),
        (
            "BertForSequenceClassification",
            {"problem_type": "multi_label_classification"},
            "labels",
            None,
        ),
        ("BertForSequenceClassification", {"problem_type": "regression"}, "tensors", None),
        ("BertForSequenceClassification", {"id2label": {"0": "score"}}, "tensors", None),
        ("BertForTokenClassification", {}, "sequence", None),
        ("SegformerForSemanticSegmentation", {}, "map", None),
        ("DetrForObjectDetection", {"model_type": "detr"}, "boxes", "detr"),
        ("RTDetrForObjectDetection", {"model_type": "rt_detr"}, "boxes", "rt-detr"),
        ("OwlViTForObjectDetection", {"model_type": "owlvit"}, "tensors", None),
        ("BertModel", {}, "tensors", None),
    ],
)
def test_the_architecture_gives_the_prediction(
    architecture: str, keys: dict[str, Any], prediction_type: str, boxes: str | None, tmp_path: Path
) -> None:
    settings, _ = read(
        tmp_path, {CONFIG: {"architectures": [architecture], "id2label": PETS, **keys}}
    )
    assert (settings.prediction_type, settings.boxes) == (prediction_type, boxes)
    assert settings.classes == (None if prediction_type == "tensors" else ("cat", "dog"))


def test_timm_need_not_be_installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "timm.data", None)
    config = {"num_classes": 2, "pretrained_cfg": {"tag": "in1k", "crop_pct": 0.95}}
    settings, _ = read(tmp_path, {CONFIG: config})
    assert (settings.prediction_type, settings.resize, settings.rounding, settings.classes) == (
        "class",
        235,
        "even",
        None,
    )
    assert read(tmp_path, {CONFIG: config | {"label_names": ["cat", "dog"]}})[0].classes == (
        "cat",
        "dog",
    )


@pytest.mark.parametrize(
    ("keys", "prediction_type", "boxes", "fit"),
    [
        ({"args": "{'nms': False}", "end2end": "False"}, "boxes", "yolov8", "letterbox"),
        ({"args": "{'nms': True}"}, "boxes", "rows", "letterbox"),
        ({"end2end": "True"}, "boxes", "rows", "letterbox"),
        ({"description": "YOLOv8n model trained on rtdetr.yaml"}, "boxes", "yolov8", "letterbox"),
        ({"task": "pose"}, "tensors", None, "letterbox"),
        ({"head": "RTDETRDecoder"}, "boxes", "ultralytics-rt-detr", "stretch"),
        ({"task": "classify", "imgsz": "[64, 64]"}, "class", None, "crop"),
    ],
)
def test_ultralytics(
    keys: dict[str, str], prediction_type: str, boxes: str | None, fit: str
) -> None:
    settings, _ = merge(read_published_settings(None, YOLO | keys))
    assert (settings.prediction_type, settings.boxes, settings.fit) == (prediction_type, boxes, fit)
    assert settings.classes == (None if prediction_type == "tensors" else ("cat", "o'clock"))


@pytest.mark.parametrize(
    ("file", "key", "value"),
    [
        (PREPROCESSOR, "size", "large"),
        (PREPROCESSOR, "size", {"height": 10**9, "width": 1}),
        (PREPROCESSOR, "image_std", [0, 0, 0]),
        (PREPROCESSOR, "image_mean", float("nan")),
        (PREPROCESSOR, "crop_pct", 0),
        (PREPROCESSOR, "do_normalize", "false"),
        (PREPROCESSOR, "image_processor_type", 7),
        (CONFIG, "id2label", {"first": "cat"}),
        (CONFIG, "architectures", "BertModel"),
        (CONFIG, "pretrained_cfg", {"input_size": [224]}),
    ],
)
def test_a_wrong_value_is_named(file: str, key: str, value: object, tmp_path: Path) -> None:
    with pytest.raises(InvalidModel, match=f"(?=.*/{file})(?=.*{key})"):
        read(tmp_path, {file: {key: value}})


@pytest.mark.parametrize(
    "text", ["__import__('os').abort()", "[" * 1000, "{[]: 1}", "['cat']", "\0"]
)
def test_metadata_is_not_executed(text: str) -> None:
    with pytest.raises(InvalidModel, match="'names' in the metadata"):
        read_published_settings(None, YOLO | {"names": text})


@pytest.mark.parametrize("text", ['{"port": 80, "model_type": 1}', "[]", "// no JSON"])
def test_the_config_of_another_program_is_ignored(text: str, tmp_path: Path) -> None:
    (tmp_path / CONFIG).write_text(text)
    assert read_published_settings(tmp_path, {"task": "mine"}) == []


def test_the_folder_of_a_link_in_the_cache_of_the_hub(tmp_path: Path) -> None:
    link = tmp_path / "snapshot/onnx/model.onnx"
    link.parent.mkdir(parents=True)
    link.symlink_to(tmp_path / "blobs/0a1b")
    assert find_config_folder(link) == tmp_path / "snapshot"
    (link.parent / CONFIG).touch()
    assert find_config_folder(link) == link.parent


@pytest.mark.slow
def test_the_processors_that_transformers_5_saves_are_read(tmp_path: Path) -> None:
    """Their file has a section for each part, which counts before an older file."""
    transformers = pytest.importorskip("transformers", reason="needs the extra `hub`")
    images = transformers.CLIPImageProcessorPil(image_mean=[0.1, 0.2, 0.3])
    transformers.CLIPProcessor(images, transformers.CLIPTokenizer()).save_pretrained(tmp_path)
    settings, origins = read(tmp_path, {PREPROCESSOR: {"image_mean": 0.9}})
    assert set(origins.values()) == {PROCESSOR}
    np.testing.assert_allclose(prepared(settings), images(PHOTOGRAPH).pixel_values[0], atol=1e-5)

    (tmp_path / "vocab.json").write_text('{"<pad>": 0}')
    transformers.Wav2Vec2Processor(
        transformers.Wav2Vec2FeatureExtractor(sampling_rate=8000),
        transformers.Wav2Vec2CTCTokenizer(tmp_path / "vocab.json"),
    ).save_pretrained(tmp_path)
    assert read(tmp_path, {})[0].sampling_rate_hz == 8000


def test_a_processor_without_sections_leaves_the_settings_to_the_older_file(tmp_path: Path) -> None:
    files = {PROCESSOR: {"processor_class": "CLIPProcessor"}, PREPROCESSOR: {"image_mean": 0.25}}
    settings, origins = read(tmp_path, files)
    assert (settings.mean, origins["mean"]) == ((0.25,) * 3, PREPROCESSOR)
    with pytest.raises(InvalidModel, match=f"image_processor in .*{PROCESSOR}"):
        read(tmp_path, {PROCESSOR: {"image_processor": "CLIP"}})
