"""Models of the Hugging Face hub, named `hf://OWNER/NAME[@REVISION][/PATH.onnx]`.

Only configurations, tokenizers, safetensors and ONNX files are downloaded, into the cache of
huggingface_hub. No code of a repository is executed.
"""

from __future__ import annotations

import importlib
import logging
import posixpath
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from drlctl.runtime.errors import (
    InvalidModel,
    MissingExtra,
    PeerLost,
    UnknownModel,
    describe_unknown_name,
)
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.host.logs import TextLines
from drlctl.runtime.host.passwords import hide_password, hide_passwords
from drlctl.runtime.models.added.published import (
    CONFIG,
    MODULES,
    POOLING,
    PREPROCESSOR,
    PROCESSOR,
    SENTENCE_CONFIGS,
    TOKENIZER,
    TOKENIZER_CONFIG,
    find_config_folder,
    find_preprocessor,
    read_config,
)
from drlctl.runtime.models.spec.formats import IS_GENERATIVE, check_formats

log = logging.getLogger(__name__)

SCHEME = "hf://"
WEIGHTS = "model.safetensors"
TOKENS = "last_hidden_state"
"""The output of an encoder of transformers, with a vector for each token."""

_TARGET = re.compile(
    rf"{SCHEME}(?P<repository>[\w.-]+/(?P<name>[\w.-]+))"
    r"(@(?P<revision>refs/pr/\d+|[\w.-]+))?"
    r"(/(?P<path>.+\.onnx))?"
)
_ALL_WEIGHTS = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")
"""The names that transformers gives to its weights, also if they are in several files."""
CONFIGURATIONS = (
    CONFIG,
    PREPROCESSOR,
    MODULES,
    POOLING,
    TOKENIZER,
    TOKENIZER_CONFIG,
    *SENTENCE_CONFIGS,
    PROCESSOR,
)
_VOCABULARIES = ("vocab.txt", "vocab.json")
_TOKENIZER_PARTS = (*_VOCABULARIES, "merges.txt", "special_tokens_map.json", "added_tokens.json")
"""The files from which transformers builds a tokenizer if a repository has no tokenizer.json."""
_GENERATIVE_ARCHITECTURE = re.compile(
    "ForCausalLM|LMHeadModel|ForConditionalGeneration|EncoderDecoderModel|MarianMTModel"
)
_CACHES = ("past_key_values", "cache_params")
"""Outputs of transformers that only speed up a further call."""
_FOR_TRAINING = "masked_spec_embed"
"""A weight of wav2vec 2.0 that only training uses. facebook/wav2vec2-base-960h does not have it."""


class Fetched(NamedTuple):
    """A model on this host."""

    folder: Path
    """The folder with the configuration, and with the weights for `network`."""
    onnx_file: Path | None


def parse_target(target: str) -> re.Match[str]:
    """The `repository`, its `name`, the `revision` and the `path` in a target.

    Raises UnknownModel.
    """
    parts = _TARGET.fullmatch(target)
    if parts is None:
        raise UnknownModel(
            f"expected {SCHEME}OWNER/NAME[@REVISION][/PATH.onnx], like {SCHEME}microsoft/resnet-50;"
            f" got {target!r}"
        )
    return parts


def fetch(target: str) -> Fetched:
    """Download a model from the hub.

    The first choice is the ONNX file that the target names, then the repository's safetensors, and
    then its only ONNX file.

    Raises UnknownModel, InvalidModel if there is nothing that drlctl can load, and the errors of
    `download`.
    """
    parts = parse_target(target)
    repository = parts["repository"]
    files, revision = _list_files(repository, parts["revision"], target)

    def get(*wanted: str) -> list[Path]:
        return [download(repository, file, revision) for file in wanted if file in files]

    weights = sorted(filter(_ALL_WEIGHTS.fullmatch, files))
    if weights and CONFIG in files and not parts["path"]:
        folder = get(*CONFIGURATIONS)[0].parent
        # Refuses a model before its weights are downloaded.
        config = _read_safe_config(folder, target)
        if _GENERATIVE_ARCHITECTURE.search(str(config.get("architectures"))):
            raise InvalidModel(f"{target} {IS_GENERATIVE}")
        get(*weights, *_TOKENIZER_PARTS)
        return Fetched(folder, None)
    graphs = sorted(file for file in files if file.endswith(".onnx"))
    if not graphs:
        check_formats(target, *files)
    path = _choose_graph(target, parts["path"], graphs)
    # Here, because every command imports this module.
    from drlctl.runtime.models.graph.onnx_file import external_files

    place = posixpath.dirname(path)
    [onnx_file] = get(path)
    get(*(posixpath.normpath(posixpath.join(place, file)) for file in external_files(onnx_file)))
    # The configuration is beside the ONNX file, or one folder above it.
    get(
        *(
            posixpath.join(folder, file)
            for folder in (place, posixpath.dirname(place))
            for file in CONFIGURATIONS
        )
    )
    return Fetched(find_config_folder(onnx_file), onnx_file)


def download(repository: str, file: str, revision: str | None = None) -> Path:
    """One file of a repository.

    Raises UnknownModel, MissingExtra, and PeerLost if the hub does not answer.
    """
    with _use_hub(f"{SCHEME}{repository}/{file}") as hub:
        return Path(hub.hf_hub_download(repository, file, revision=revision))


def network(folder: str, *, is_pooled: bool = False) -> Any:
    """The trained network of transformers or timm in a folder, in float32 and evaluation mode.

    `is_pooled`: the network returns only the tokens' vectors, because `pooler_output` looks like
    the sentence embedding, but is not.
    Raises InvalidModel and MissingExtra.
    """
    config = _read_safe_config(Path(folder), folder)
    if "pretrained_cfg" in config:
        made = _load_timm(folder)
    else:
        made = _load_transformers(folder, str(config["architectures"][0]))
    if is_pooled:
        made.register_forward_hook(lambda _module, _inputs, outputs: {TOKENS: outputs[TOKENS]})
    return made.float().eval()


def load_tokenizer(folder: Path) -> Any:
    """The tokenizer of transformers in a folder; None unless the model takes only text.

    Raises InvalidModel and MissingExtra.
    """
    has_vocabulary = any((folder / name).is_file() for name in (TOKENIZER, *_VOCABULARIES))
    if not has_vocabulary or find_preprocessor(folder):
        return None

    transformers = _import_package("transformers", "hub")
    try:
        return transformers.AutoTokenizer.from_pretrained(
            folder, local_files_only=True, trust_remote_code=False
        )
    except Exception as exc:  # the errors of transformers and tokenizers have no common base
        raise InvalidModel(
            f"cannot load the tokenizer in {folder}: {exc}; export the model to ONNX"
        ) from exc


def _list_files(repository: str, revision: str | None, target: str) -> tuple[set[str], str | None]:
    """The names of a repository's files, and the revision from which to take them.

    Without a connection, it lists the cached files.
    """
    try:
        with _use_hub(target) as hub:
            siblings = hub.model_info(repository, revision=revision).siblings
            return {file.rfilename for file in siblings}, revision
    except PeerLost as lost:
        # By default, the cache would need all files of the repository.
        needed = [CONFIG, PREPROCESSOR]
        try:
            snapshot = Path(
                hub.snapshot_download(
                    repository, revision=revision, local_files_only=True, allow_patterns=needed
                )
            )
        except FileNotFoundError:
            raise lost from lost.__cause__

    log.warning("the hub does not respond, so the files of %s come from its cache", target)
    paths = [path for path in snapshot.rglob("*") if path.is_file()]
    return {path.relative_to(snapshot).as_posix() for path in paths}, snapshot.name


def _choose_graph(target: str, path: str | None, graphs: list[str]) -> str:
    if path and path not in graphs:
        raise UnknownModel(f"{target}: {describe_unknown_name('ONNX file', path, graphs)}")
    if not graphs:
        raise InvalidModel(
            f"{target} has neither an ONNX file nor {CONFIG} with {WEIGHTS}; other files, such as"
            " pytorch_model.bin, can contain code; export the model to ONNX"
        )
    if not path and len(graphs) > 1:
        raise InvalidModel(
            f"{target} has several ONNX files: {', '.join(graphs)}; name one, like"
            f" {target}/{graphs[0]}"
        )
    return path or graphs[0]


def _read_safe_config(folder: Path, what: str) -> dict[str, Any]:
    config = read_config(folder)
    advice = (
        f"export the model to ONNX, or name an ONNX file of the hub: {SCHEME}OWNER/NAME/PATH.onnx"
    )
    if "auto_map" in config:
        raise InvalidModel(
            f"{what} needs code of its own (auto_map in {CONFIG}), which drlctl never executes;"
            f" {advice}"
        )
    if "quantization_config" in config:
        raise InvalidModel(
            f"{what} has weights that only a quantisation library can load (quantization_config in"
            f" {CONFIG}); {advice}"
        )

    architectures = config.get("architectures")
    if "pretrained_cfg" not in config and not (isinstance(architectures, list) and architectures):
        raise InvalidModel(
            f"{CONFIG} of {what} must have `architectures` (transformers) or `pretrained_cfg`"
            f" (timm); {advice}"
        )
    return config


def _load_timm(folder: str) -> Any:
    # timm's own loader also reads pickles.
    made = _import_package("timm", "timm").create_model(f"local-dir:{folder}", pretrained=False)
    state = _import_package("safetensors.torch", "train").load_file(Path(folder) / WEIGHTS)
    made.load_state_dict(state)
    return made


def _load_transformers(folder: str, architecture: str) -> Any:
    transformers = _import_package("transformers", "hub")
    kind = getattr(transformers, architecture, None)
    if not (isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)):
        raise InvalidModel(
            f"{architecture!r} in {Path(folder) / CONFIG} is no network of transformers"
            f" {transformers.__version__}; upgrade transformers, or export the model to ONNX"
        )
    transformers.utils.logging.disable_progress_bar()
    try:
        # Attention and kernels are chosen here, because transformers may otherwise load their code
        # from the hub.
        made, report = getattr(transformers, architecture).from_pretrained(
            folder,
            dtype="float32",
            attn_implementation="eager",
            use_kernels=False,
            use_safetensors=True,
            local_files_only=True,
            output_loading_info=True,
        )
    except ImportError as exc:
        raise MissingExtra(
            f"{architecture} needs another package: {' '.join(str(exc).split())}"
        ) from exc
    if missing := sorted(
        name for name in report["missing_keys"] if not name.endswith(_FOR_TRAINING)
    ):
        raise InvalidModel(
            f"{folder} lacks weights of {architecture}, which would be random:"
            f" {', '.join(missing[:5])}"
        )
    made.config.use_cache = False

    def select_outputs(
        _module: object, _inputs: object, outputs: Mapping[str, Any]
    ) -> dict[str, Any]:
        if architecture.endswith("ForObjectDetection"):
            return {name: outputs[name] for name in ("logits", "pred_boxes")}
        return {name: value for name, value in outputs.items() if name not in _CACHES}

    # Unlike a wrapper, a hook keeps the names of the arguments.
    made.register_forward_hook(select_outputs)
    return made


def _import_package(name: str, extra: str) -> Any:
    with needs_extra(extra, "this model"):
        return importlib.import_module(name)


@contextmanager
def _use_hub(what: str) -> Iterator[Any]:
    """The package huggingface_hub, with drlctl's errors in place of its own."""
    hub = _import_package("huggingface_hub", "site")
    # Its warnings about repeated requests have the URL of a mirror.
    for handler in logging.getLogger("huggingface_hub").handlers:
        handler.setFormatter(TextLines("%(message)s"))
    try:
        yield hub
    except Exception as exc:  # the classes for failed connections depend on its version
        reason = hide_passwords(str(exc).strip().partition("\n")[0])
        status = getattr(getattr(exc, "response", None), "status_code", None)
        if status in {401, 403, 404} or isinstance(exc, hub.errors.HFValidationError):
            raise UnknownModel(
                f"the hub does not offer {what}: {reason}; check its name and revision; a private"
                " or gated model needs `hf auth login`"
            ) from exc
        raise PeerLost(
            f"cannot download {what}: {reason}; check the connection to"
            f" {hide_password(hub.constants.ENDPOINT)}, or build the model on a host that has one,"
            " and give its folder to `drlctl models add`"
        ) from exc
