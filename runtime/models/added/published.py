"""Reads the settings that a model's maker has published.

They are in the configuration files of transformers and timm, or in the metadata of an ONNX file.

The settings describe a model's preprocessing and the meaning of its outputs. A `Source` is some
settings with a label of their origin, which the user sees. Of two sources with the same setting,
the earlier one counts. If drlctl cannot reproduce a step of the maker's preprocessing, the nearest
settings have the origin ASSUMED, or are left out.
"""

from __future__ import annotations

import ast
import json
import logging
import math
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from drlctl.runtime.artifacts.text_input import MAX_TOKENS, TextInput
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.spec.settings import ASSUMED, Settings, Source
from drlctl.runtime.storage.text import read_text

log = logging.getLogger(__name__)

CONFIG = "config.json"
PREPROCESSOR = "preprocessor_config.json"
PROCESSOR = "processor_config.json"
MODULES = "modules.json"
POOLING = "1_Pooling/config.json"
TOKENIZER = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
SENTENCE_CONFIGS = ("sentence_bert_config.json", "config_sentence_transformers.json")
METADATA = "metadata of Ultralytics"

Side = Annotated[int, Meta(gt=0, le=2**14)]
# msgspec 0.23 crashes on Side | tuple[Side, Side] | Struct.
Pair = Annotated[tuple[Side, ...], Meta(min_length=2, max_length=2)]
Channels = Annotated[int, Meta(gt=0, le=2**10)]
Number = Annotated[float, Meta(ge=-1e6, le=1e6)]
Positive = Annotated[float, Meta(ge=1e-6, le=1e6)]
Share = Annotated[float, Meta(ge=0.01, le=2)]


def read_published_settings(folder: Path | None, metadata: Mapping[str, str]) -> list[Source]:
    """Read the settings in an ONNX file's metadata and a model's folder, most specific first.

    Raises InvalidModel for a value of the wrong type. A `config.json` of another program is
    ignored.
    """
    sources = _read_ultralytics(metadata) or _find_class_names(metadata)
    if folder is not None:
        config = read_config(folder)
        if preprocessor := find_preprocessor(folder):
            sources += _read_preprocessor(preprocessor, str(config.get("model_type")))
        if "pretrained_cfg" in config:
            sources += _read_timm(_convert(config, _Timm, folder / CONFIG))
        elif config.keys() & {"architectures", "id2label"}:
            sources.append(
                Source(CONFIG, _infer_meaning(_convert(config, _Transformers, folder / CONFIG)))
            )

    # The sort is stable, so it only moves the assumed settings to the end.
    return sorted(
        (source for source in sources if source.settings != Settings()),
        key=lambda source: source.origin == ASSUMED,
    )


def find_config_folder(onnx_file: Path) -> Path:
    """The folder with the configuration of an ONNX file.

    Links are not resolved, because the hub's cache consists of links.
    """
    folder = onnx_file.absolute().parent
    has_own = any((folder / name).is_file() for name in (CONFIG, PREPROCESSOR, PROCESSOR))
    if folder.name == "onnx" and not has_own:
        return folder.parent
    return folder


def read_config(folder: Path) -> dict[str, Any]:
    """The content of a folder's `config.json`.

    Empty if there is none, or if it is no JSON object.
    """
    try:
        if (folder / CONFIG).is_file():
            return _read(folder / CONFIG)
        return {}
    except InvalidModel:
        return {}


def _read(path: Path) -> dict[str, Any]:
    """The entries of a JSON object that are not null."""
    return _drop_nulls(_parse(path, dict[str, Any]))


def _drop_nulls(content: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in content.items() if value is not None}


def _parse[T](path: Path, kind: type[T]) -> T:
    """The content of a JSON file.

    Python's parser is needed, because transformers writes `Infinity`.
    """
    text = read_text(path, InvalidModel)
    try:
        content = json.loads(text)
    except (ValueError, RecursionError) as exc:
        raise InvalidModel(f"cannot read {path} as JSON: {exc}; correct or remove it") from exc
    return _convert(content, kind, path)


def _convert[T](content: object, kind: type[T], place: object) -> T:
    try:
        return msgspec.convert(content, kind, str_keys=True)
    except msgspec.ValidationError as exc:
        raise InvalidModel(f"{place} has an invalid value: {exc}; correct or remove it") from exc


def _order_names(labels: list[str] | dict[int, str]) -> tuple[str, ...] | None:
    """Names in the order of their numbers.

    None if the numbers have gaps, or the names are the placeholders of transformers.
    """
    if isinstance(labels, list):
        labels = dict(enumerate(labels))
    if sorted(labels) != list(range(len(labels))) or all(
        name == f"LABEL_{number}" for number, name in labels.items()
    ):
        return None
    return tuple(labels[number] for number in range(len(labels)))


# ----------------------------------------------------------------
# transformers: processor_config.json and preprocessor_config.json


class PreprocessorConfig(NamedTuple):
    """The settings of an image processor or a feature extractor, and the file that has them."""

    path: Path
    content: dict[str, Any]


def find_preprocessor(folder: Path) -> PreprocessorConfig | None:
    """How a model's images or sounds are preprocessed; None if its folder does not say.

    As in transformers 5, a section of PROCESSOR counts before PREPROCESSOR. Raises InvalidModel.
    """
    sections = _read(folder / PROCESSOR) if (folder / PROCESSOR).is_file() else {}
    for name in ("image_processor", "feature_extractor", "audio_processor"):
        if name in sections:
            section = _convert(sections[name], dict[str, Any], f"{name} in {folder / PROCESSOR}")
            return PreprocessorConfig(folder / PROCESSOR, _drop_nulls(section))

    if (folder / PREPROCESSOR).is_file():
        return PreprocessorConfig(folder / PREPROCESSOR, _read(folder / PREPROCESSOR))
    return None


class _Size(Struct, frozen=True):
    height: Side | None = None
    width: Side | None = None
    shortest_edge: Side | None = None
    longest_edge: Side | None = None


class _Processor(Struct, frozen=True):
    """The keys of the file, with the defaults that most classes have."""

    do_resize: bool = True
    size: Side | Pair | _Size | None = None
    resample: int | None = None
    do_center_crop: bool = False
    crop_size: Side | Pair | _Size = 224
    crop_pct: Share = 0.875
    pad_size: Any = None
    do_rescale: bool = True
    rescale_factor: Positive = 1 / 255
    do_normalize: bool = True
    image_mean: Number | tuple[Number, ...] | None = None
    image_std: Positive | tuple[Positive, ...] | None = None
    do_flip_channel_order: bool = False
    sampling_rate: Annotated[int, Meta(gt=0, le=10**6)] = 16_000


_HALF = {"image_mean": 0.5, "image_std": 0.5}
_IMAGENET = {"image_mean": (0.485, 0.456, 0.406), "image_std": (0.229, 0.224, 0.225)}
_OPENAI = {
    "image_mean": (0.48145466, 0.4578275, 0.40821073),
    "image_std": (0.26862954, 0.26130258, 0.27577711),
}
_DEFAULTS: dict[str, dict[str, Any]] = {
    name: defaults
    for names, defaults in {
        "vit": _HALF | {"size": (224, 224), "resample": 2},
        "beit siglip": _HALF | {"size": (224, 224), "resample": 3},
        "deit": _HALF | {"size": (256, 256), "resample": 3, "do_center_crop": True},
        "bit clip": _OPENAI
        | {"size": {"shortest_edge": 224}, "resample": 3, "do_center_crop": True},
        "convnext": _HALF | {"size": {"shortest_edge": 384}, "resample": 3},
        "mobilenetv1 mobilenetv2": _HALF
        | {"size": {"shortest_edge": 256}, "resample": 2, "do_center_crop": True},
        "mobilevit": {
            "size": {"shortest_edge": 224},
            "resample": 3,
            "do_center_crop": True,
            "crop_size": 256,
            "do_flip_channel_order": True,
        },
        "segformer": _IMAGENET | {"size": (512, 512), "resample": 2},
        "detr conditionaldetr deformabledetr yolos": _IMAGENET
        | {"size": {"shortest_edge": 800, "longest_edge": 1333}, "resample": 2},
        "rtdetr": _IMAGENET | {"size": (640, 640), "resample": 2, "do_normalize": False},
    }.items()
    for name in names.split()
}
"""Image processors whose steps are known -> their defaults.

Source: their classes in transformers 5.27.
"""
_RESAMPLE = {0: "nearest", 1: "lanczos", 2: "bilinear", 3: "bicubic"}
"""Number of a resampling filter -> its name. Source: `PIL.Image.Resampling`."""
_CONVNEXT_STRETCHES = 384
"""From this size on, ConvNextImageProcessor does not crop."""


def _read_preprocessor(config: PreprocessorConfig, model_type: str) -> list[Source]:
    path, content = config
    if "image_processor_type" in content:
        key = "image_processor_type"
    else:
        key = "feature_extractor_type"

    named = _convert(content.get(key, ""), str, f"{key} in {path}")
    # A key of _DEFAULTS: "ViTImageProcessorFast" gives "vit", and the model type "rt_detr" gives
    # "rtdetr".
    kind = re.sub(r"(ImageProcessor|FeatureExtractor).*|_", "", named or model_type).lower()
    defaults = _DEFAULTS.get(kind, {})
    processor = _convert(defaults | content, _Processor, path)
    if kind == "wav2vec2":
        return [
            Source(
                path.name,
                Settings(
                    sampling_rate_hz=processor.sampling_rate, standardise=processor.do_normalize
                ),
            )
        ]
    if not defaults and not content.keys() & {"size", "image_mean"}:
        return []
    if kind == "mobilevit":
        processor = replace(processor, do_normalize=False)  # it has no such step

    geometry, exact = _infer_geometry(processor, kind)
    interpolation = None if processor.resample is None else _RESAMPLE.get(processor.resample)
    may_have_own_steps = bool(named) and not defaults
    return [
        Source(path.name if exact and defaults else ASSUMED, geometry),
        Source(
            ASSUMED if may_have_own_steps else path.name,
            replace(_infer_normalisation(processor), interpolation=interpolation),
        ),
    ]


def _infer_geometry(processor: _Processor, kind: str) -> tuple[Settings, bool]:
    """The settings for resizing and cropping, and whether they exactly reproduce the processor."""
    if not processor.do_resize or processor.size is None:
        return Settings(), False

    # A single number is the shorter side if the processor's default is one too. Those defaults are
    # the dictionaries.
    default_size = _DEFAULTS.get(kind, {}).get("size")
    size = _as_size(processor.size, square=not isinstance(default_size, dict))
    if processor.do_center_crop:
        crop = _get_sides(_as_size(processor.crop_size, square=True))
    else:
        crop = None

    # Settings cannot express padding, a limit on the longer side, or a crop without height and
    # width.
    plain = (
        processor.pad_size is None
        and size.longest_edge is None
        and (crop is not None or not processor.do_center_crop)
    )
    if sides := _get_sides(size):
        if crop is None or crop == sides:
            return Settings(size=sides, fit="stretch"), plain
        is_larger_square = sides[0] == sides[1] > crop[0] == crop[1]
        settings = Settings(size=crop, fit="squash", resize=min(sides), rounding="down")
        return settings, plain and is_larger_square

    if size.shortest_edge is None:
        return Settings(), False
    settings, is_exact = _fit_shorter_side(processor, kind, size.shortest_edge, crop)
    return settings, plain and is_exact


def _fit_shorter_side(
    processor: _Processor, kind: str, side: int, crop: tuple[int, int] | None
) -> tuple[Settings, bool]:
    """The settings for a processor that resizes the shorter side, and whether they are exact."""
    is_convnext = kind == "convnext"
    if crop:
        settings = Settings(size=crop, fit="crop", resize=side, rounding="down")
        return settings, side >= max(crop) and not is_convnext
    if is_convnext and side < _CONVNEXT_STRETCHES:
        resize = int(side / processor.crop_pct)
        settings = Settings(size=(side, side), fit="crop", resize=resize, rounding="down")
        return settings, resize >= side

    # The others keep each image's proportions.
    return Settings(size=(side, side), fit="stretch"), is_convnext


def _as_size(size: int | Pair | _Size, *, square: bool) -> _Size:
    """Convert to a `_Size`.

    `square`: whether a single number means both sides; otherwise it is the shorter side.
    """
    if isinstance(size, int):
        if square:
            return _Size(size, size)
        return _Size(shortest_edge=size)
    if isinstance(size, tuple):
        return _Size(*size)
    return size


def _get_sides(size: _Size) -> tuple[int, int] | None:
    if size.height and size.width:
        return (size.height, size.width)
    return None


def _infer_normalisation(processor: _Processor) -> Settings:
    """The settings that turn pixels into the network's numbers."""

    def expand_channels(value: float | tuple[float, ...] | None) -> tuple[float, ...] | None:
        values = (value,) * 3 if isinstance(value, float | int) else value
        if values and processor.do_flip_channel_order:
            return values[::-1]
        return values or None

    return Settings(
        colours="bgr" if processor.do_flip_channel_order else "rgb",
        scale=processor.rescale_factor if processor.do_rescale else 1.0,
        mean=expand_channels(processor.image_mean if processor.do_normalize else 0.0),
        std=expand_channels(processor.image_std if processor.do_normalize else 1.0),
    )


# ----------------------------------------------------------------
# transformers: config.json


class _Transformers(Struct, frozen=True):
    architectures: tuple[str, ...] = ()
    model_type: str = ""
    problem_type: str = ""
    id2label: dict[int, str] = {}


_BOXES = {
    **dict.fromkeys(("detr", "table-transformer", "yolos"), "detr"),
    **dict.fromkeys(
        ("conditional_detr", "d_fine", "deformable_detr", "rt_detr", "rt_detr_v2"), "rt-detr"
    ),
}
"""Type of a detector -> layout of its boxes.

Source: `post_process_object_detection` of its processor, whose threshold is 0.5.
"""
_PREDICTION_TYPES = {
    **dict.fromkeys(
        (
            "AudioClassification",
            "ImageClassification",
            "ImageClassificationWithTeacher",
            "SequenceClassification",
        ),
        "class",
    ),
    **dict.fromkeys(("CTC", "TokenClassification"), "sequence"),
    "SemanticSegmentation": "map",
}
"""The end of a class's name, after "For" -> the kind of its prediction."""


def _infer_meaning(config: _Transformers) -> Settings:
    classes = _order_names(config.id2label)
    if not config.architectures:
        return Settings(classes=classes)

    task = config.architectures[0].rpartition("For")[2]
    if task == "ObjectDetection" and config.model_type in _BOXES:
        return Settings(
            prediction_type="boxes",
            boxes=_BOXES[config.model_type],
            classes=classes,
            min_confidence=0.5,
            max_overlap=1.0,
        )

    prediction_type = _PREDICTION_TYPES.get(task)
    if prediction_type == "class" and config.problem_type == "multi_label_classification":
        prediction_type = "labels"
    elif (
        prediction_type is None or config.problem_type == "regression" or len(config.id2label) == 1
    ):  # one output may be a score of any kind
        return Settings(prediction_type="tensors")

    return Settings(
        prediction_type=prediction_type, output="logits", scores="logits", classes=classes
    )


# ----------------------------------------------------------------
# sentence-transformers: modules.json


def read_pooling(folder: Path, known_modes: Collection[str]) -> tuple[str, ...]:
    """The mode of a sentence embedding's pooling, followed by "Normalize" if it has that step.

    Empty if the folder declares no pooling.

    Raises InvalidModel for other steps or modes, because the embedding would not be the maker's
    without them.
    """
    if not (folder / MODULES).is_file():
        return ()
    steps = [
        str(module.get("type")).rpartition(".")[2]
        for module in _parse(folder / MODULES, list[dict[str, Any]])
    ]
    if "Pooling" not in steps:
        return ()

    config = _read(folder / POOLING)
    # Older versions have one for each mode.
    flags = "+".join(key for key in config if key.startswith("pooling_mode_") and config[key])
    mode = re.sub("pooling_mode_|_tokens?", "", str(config.get("pooling_mode", flags)))
    if (
        mode not in known_modes
        or steps[2:] not in ([], ["Normalize"])
        or not config.get("include_prompt", True)
    ):
        raise InvalidModel(
            f"drlctl pools all tokens in one mode and normalises, but {folder / MODULES} has the"
            f" steps {steps} with {config}; export the whole model to ONNX with an output"
            " sentence_embedding, or take the vectors of the tokens with --prediction-type tensors"
        )
    return mode, *steps[2:]


# ----------------------------------------------------------------
# Tokenizers: tokenizer_config.json, and the files of sentence-transformers


class _AddedToken(Struct, frozen=True):
    content: str


class _TokenizerConfig(Struct, frozen=True):
    model_max_length: float = MAX_TOKENS
    max_position_embeddings: int = MAX_TOKENS
    truncation_side: str = "right"
    pad_token: str | _AddedToken = ""


class _SentenceConfig(Struct, frozen=True):
    max_seq_length: int = 0
    do_lower_case: bool = False
    prompts: dict[str, str | None] = {}
    default_prompt_name: str = ""


def read_text_settings(folder: Path, tokenizer: bytes) -> TextInput:
    """How the maker's pipeline uses this compressed tokenizer. Raises InvalidModel."""
    config = _read_merged(folder, (CONFIG, TOKENIZER_CONFIG), _TokenizerConfig)
    sentence = _read_merged(folder, SENTENCE_CONFIGS, _SentenceConfig)
    limits = (
        sentence.max_seq_length or config.model_max_length,
        config.max_position_embeddings,
        MAX_TOKENS,
    )
    values = {
        "tokenizer": tokenizer,
        # Some write -1 for no limit.
        "max_tokens": int(min(limit for limit in limits if limit > 0)),
        "truncation_side": config.truncation_side,
        "pad_token": config.pad_token
        if isinstance(config.pad_token, str)
        else config.pad_token.content,
        "prefix": sentence.prompts.get(sentence.default_prompt_name) or "",
        "is_lower_case": sentence.do_lower_case,
    }
    return _convert(values, TextInput, folder / TOKENIZER_CONFIG)


def _read_merged[T](folder: Path, names: Collection[str], kind: type[T]) -> T:
    content: dict[str, Any] = {}
    for path in filter(Path.is_file, map(folder.joinpath, names)):
        content |= _read(path)
    return _convert(content, kind, f"{' or '.join(names)} in {folder}")


# ----------------------------------------------------------------
# timm: config.json


class _Pretrained(Struct, frozen=True):
    """The `pretrained_cfg` of a timm model, with the defaults of `timm.models.PretrainedCfg`."""

    input_size: tuple[Channels, Side, Side] = (3, 224, 224)
    interpolation: str = "bicubic"
    crop_pct: Share = 0.875
    crop_mode: str = "center"
    mean: tuple[Number, ...] = _IMAGENET["image_mean"]
    std: tuple[Positive, ...] = _IMAGENET["image_std"]
    tag: str | None = None


class _Timm(Struct, frozen=True):
    pretrained_cfg: _Pretrained
    num_classes: int = 0
    label_names: list[str] | dict[int, str] = []


def _read_timm(config: _Timm) -> list[Source]:
    """The settings in a configuration of timm.

    Source: `timm.data.transforms_factory.transforms_imagenet_eval`.
    """
    given = config.pretrained_cfg
    size = given.input_size[1:]
    if given.crop_mode == "squash" and given.crop_pct == 1:
        geometry = Source(CONFIG, Settings(size=size, fit="stretch"))
    else:
        fit = "squash" if given.crop_mode == "squash" else "crop"
        is_known = given.crop_mode in ("center", "squash")
        exact = is_known and size[0] == size[1] and given.crop_pct <= 1
        resize = math.floor(min(size) / given.crop_pct)
        geometry = Source(
            CONFIG if exact else ASSUMED,
            Settings(size=size, fit=fit, resize=resize, rounding="even"),
        )

    interpolation = given.interpolation if given.interpolation in _RESAMPLE.values() else None
    rest = Settings(
        interpolation=interpolation,
        colours="rgb",
        scale=1 / 255,
        mean=given.mean,
        std=given.std,
        prediction_type="tensors",
    )
    if config.num_classes > 1:
        rest = replace(
            rest,
            prediction_type="class",
            scores="logits",
            classes=_order_names(config.label_names) or _find_imagenet_names(config),
        )
    return [geometry, Source(CONFIG, rest)]


def _find_imagenet_names(config: _Timm) -> tuple[str, ...] | None:
    """The class names that timm has for a network that was trained on a part of ImageNet.

    Such a network's tag ends with that part, as "a1_in1k" does. Returns None without timm.
    """
    if not re.search(r"in\d+k(_\d+)?$", config.pretrained_cfg.tag or ""):
        return None
    try:
        from timm.data import ImageNetInfo, infer_imagenet_subset
    except ImportError, RuntimeError:  # RuntimeError: torchvision does not fit torch
        return None
    subset = infer_imagenet_subset({"num_classes": config.num_classes})
    if subset:
        return tuple(ImageNetInfo(subset).label_descriptions())
    return None


# ----------------------------------------------------------------
# Metadata of the ONNX file

_NAMES_KEY = re.compile(
    r"((class|label)[_ -]?)?(names|labels)|classes|categories"
    r"|id2label|label2id|idx_to_class|class_to_idx|class_indices",
    re.IGNORECASE,
)
_NO_LITERAL = (ValueError, TypeError, SyntaxError, MemoryError, RecursionError)
"""The errors of `ast.literal_eval`."""


def _find_class_names(metadata: Mapping[str, str]) -> list[Source]:
    """The class names under the usual keys.

    These keys are not standardised, so unreadable content causes only a warning.
    """
    for key in filter(_NAMES_KEY.fullmatch, metadata):
        try:
            return [
                Source(
                    "the metadata",
                    Settings(classes=_order_names(_parse_names(metadata[key].strip()))),
                )
            ]
        except (*_NO_LITERAL, msgspec.ValidationError) as exc:
            log.warning(
                "cannot read names of classes from %r in the metadata: %s; give them with"
                " --classes",
                key,
                exc,
            )
    return []


def _parse_names(text: str) -> list[str] | dict[int, str]:
    """Parse the names of classes.

    They are on separate lines, between commas, or in JSON or Python. The latter may be a list, a
    map from numbers, or a map to numbers.
    """
    for separator in "\n,":
        if separator in text and text[0] not in "[({'\"":
            return [name.strip() for name in text.split(separator)]
    names = ast.literal_eval(text)
    if isinstance(names, dict) and 0 in names.values():
        names = {number: name for name, number in names.items()}
    return msgspec.convert(names, list[str] | dict[int, str], str_keys=True)


def select_metadata(metadata: Mapping[str, str]) -> dict[str, str]:
    """The metadata of a file of Ultralytics, without its date; nothing for another file."""
    if not metadata.keys() >= {"task", "names", "imgsz"}:
        return {}
    return {key: text for key, text in metadata.items() if key != "date"}


def _read_ultralytics(metadata: Mapping[str, str]) -> list[Source]:
    """The settings in the metadata of an Ultralytics file; empty for other files.

    Source: `LetterBox`, `classify_transforms` and the defaults for predictions in ultralytics 8.4.
    """
    if not select_metadata(metadata):
        return []

    def read_entry[T](key: str, kind: type[T], default: str = "") -> T:
        place = f"{key!r} in the metadata of the ONNX file"
        try:
            return _convert(ast.literal_eval(metadata.get(key, default)), kind, place)
        except InvalidModel:
            raise
        except _NO_LITERAL as exc:
            raise InvalidModel(
                f"{place} must be a Python literal, got {metadata[key][:40]!r}; export the model"
                " again"
            ) from exc

    size = read_entry("imgsz", tuple[Side, Side])
    classes = _order_names(read_entry("names", dict[int, str]))
    channels = read_entry("channels", Channels, "3")
    settings = Settings(
        size=size, colours="rgb", scale=1 / 255, mean=(0.0,) * channels, std=(1.0,) * channels
    )
    if metadata["task"] == "classify":
        crop = Settings(fit="crop", resize=size[0], rounding="even")
        fit = crop if size[0] == size[1] else Settings(fit="stretch")
        settings = replace(
            settings,
            interpolation="bilinear",
            prediction_type="class",
            scores="probabilities",
            classes=classes,
        )
        return [Source(METADATA, fit), Source(METADATA, settings)]
    settings = replace(settings, interpolation="opencv", prediction_type="tensors")
    # The description ends with the path of the data, which may have any name.
    family = metadata.get("head") or metadata.get("description", "").partition(" trained on ")[0]
    if re.search("rt-?detr", family, re.IGNORECASE):
        settings = replace(settings, prediction_type="boxes", classes=classes, min_confidence=0.25)
        settings = replace(settings, fit="stretch", boxes="ultralytics-rt-detr", max_overlap=1.0)
        return [Source(METADATA, settings)]
    settings = replace(settings, fit="letterbox", padding=114)
    if metadata["task"] == "detect":
        has_no_duplicates = read_entry("end2end", bool, "False") or read_entry(
            "args", dict[str, Any], "{}"
        ).get("nms")
        settings = replace(settings, prediction_type="boxes", classes=classes, min_confidence=0.25)
        if has_no_duplicates:
            settings = replace(settings, boxes="rows", max_overlap=1.0)
        else:
            settings = replace(settings, boxes="yolov8", max_overlap=0.7)
    return [Source(METADATA, settings)]
