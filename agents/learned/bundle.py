"""Policy bundles: trained policies as folders with `manifest.json` and `weights.safetensors`.

A bundle is data, and loading it runs no code. The manifest contains the network's shape, the cost
model of the candidate decisions (the action set), digests, and the policy's provenance with the
names of its features. So features and actions that drlctl gains later change none of its decisions.
`load_bundle` checks file sizes, digests, and the names, shapes, dtypes and finiteness of the
tensors, and raises InvalidBundle if any is wrong.

`save_bundle` is `pack_bundle`, which computes digests and files, and then a write. `load_bundle` is
`read_bundle` and then `open_bundle`, which verifies files in memory. `BundlePolicy` (policy.py)
decides with a loaded bundle.
"""

from __future__ import annotations

import hashlib
import stat
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace
from safetensors import SafetensorError
from safetensors.numpy import load as parse_tensors
from safetensors.numpy import save as pack_tensors

from drlctl.agents.learned.hardware import Hardware
from drlctl.agents.learned.network import Float32, NetworkShape, ScoringNetwork, Weights
from drlctl.envs.cost.action_set import hash_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.training_job import JobTraits
from drlctl.envs.features.encoder import list_feature_names
from drlctl.envs.features.names import (
    NAMED_SCHEMA,
    NUMBERED,
    PRUNED_SCHEMA,
    FeatureNames,
    read_feature_number,
)
from drlctl.envs.job_config import JobConfig
from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.host.advice import quote
from drlctl.runtime.storage.files import encode_json, open_regular, replace_directory
from drlctl.runtime.storage.newer_data import (
    describe_newer_file,
    find_unknown_fields,
    has_unknown_name,
)

MANIFEST_NAME = "manifest.json"
WEIGHTS_NAME = "weights.safetensors"
BUNDLE_SCHEMA = 4
VARIED = ", varied"
"""Suffix of the names of scores that were measured on episodes with varied links and loads."""
TAU_PREFIX = "tau_"
MAX_MANIFEST_BYTES = 4 << 20
MAX_WEIGHTS_BYTES = 32 << 20
"""Weights of this size and the manifest fit into one message together."""


class Provenance(msgspec.Struct, frozen=True, kw_only=True):
    """The origin of a policy, with all that is needed to train it again."""

    scenario: str
    seed: int
    timesteps: int
    profile_digest: str
    """SHA-256 of the profile's JSON."""
    created_at: str
    """ISO 8601, wall clock."""
    versions: dict[str, str] = {}
    """Package -> version."""
    hardware: Hardware = Hardware()
    """The machines and links that the policy was trained for."""
    settings_digest: str = ""
    """SHA-256 of the scenario, the hyperparameters and the other arguments of the training.

    The seed is left out. The digest is empty if it is unknown.
    """
    features: FeatureNames | None = None
    """The inputs of the networks; None in a bundle of 0.4.0 or earlier."""


class BundleManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a bundle except its weights."""

    schema: int = BUNDLE_SCHEMA
    algorithm: Literal["ppo", "dqn"]
    network: NetworkShape
    tau_network: NetworkShape | None = None
    """Scores the values of tau in `cost_model.job.taus`.

    It is None if the policy decides no training job's tau.
    """
    feature_schema: str
    """`features.schema`, for versions of drlctl that do not read the names of features."""
    action_set_digest: str = msgspec.field(name="catalogue_digest")
    cost_model: CostModel
    """The cost model of the action set. Its decision k is action k."""
    provenance: Provenance
    weights_sha256: str = ""
    scores: dict[str, float] = {}
    """Policy -> mean cost per request on the same held-out simulated episodes.

    `learned` is this bundle's policy.
    """
    digest: str = ""
    """SHA-256 of this manifest with this field empty.

    Only fields that are in the file count, so that later versions can add some.
    """

    @property
    def features(self) -> FeatureNames:
        """The features that the networks were trained on."""
        return self.provenance.features or NUMBERED[self.feature_schema]

    @property
    def is_pruned(self) -> bool:
        """Whether the network for requests was trained with the action mask of drlctl 0.3.0."""
        return read_feature_number(self.feature_schema) == PRUNED_SCHEMA


class BundleFiles(NamedTuple):
    """The contents of a bundle's files."""

    manifest: bytes
    weights: bytes

    def map_by_name(self) -> dict[str, bytes]:
        """Name of each file -> its content."""
        return {MANIFEST_NAME: self.manifest, WEIGHTS_NAME: self.weights}


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """A verified bundle in memory."""

    manifest: BundleManifest
    arrays: dict[str, Float32]
    """Tensors by their names in `NetworkShape.list_tensor_shapes`.

    Those of the tau network are prefixed with TAU_PREFIX.
    """
    files: BundleFiles | None = None
    """The files as they were read or written; None if the bundle was neither read nor written."""

    def replace_cost_model(self, cost_model: CostModel) -> Bundle:
        """The same networks with a cost model of the same decisions, such as one with other speeds.

        The result has no files.
        """
        return Bundle(manifest=replace(self.manifest, cost_model=cost_model), arrays=self.arrays)

    def take_tau_network(self, other: Bundle) -> Bundle:
        """This bundle's network for requests with the other's network for tau.

        Requests are decided as before.
        """
        cost_model = replace(self.manifest.cost_model, job=other.manifest.cost_model.job)
        features = list_feature_names(cost_model)
        requests = self._widen_network(features)
        taus = other._widen_tau_network(features)

        manifest = replace(
            self.manifest,
            cost_model=cost_model,
            feature_schema=f"{PRUNED_SCHEMA}+job" if self.manifest.is_pruned else features.schema,
            provenance=replace(self.manifest.provenance, features=features),
            network=requests.shape,
            tau_network=taus.shape,
        )
        tau_arrays = {TAU_PREFIX + name: array for name, array in taus.arrays.items()}
        return Bundle(manifest=manifest, arrays={**requests.arrays, **tau_arrays})

    def build_network(self) -> ScoringNetwork:
        """A new network with these weights, for all features of the cost model."""
        return ScoringNetwork(*self.widen_network())

    def build_tau_network(self) -> ScoringNetwork | None:
        """A new network that scores values of tau; None if the policy decides no tau."""
        if self.manifest.tau_network is None:
            return None
        features = list_feature_names(self.manifest.cost_model)
        return ScoringNetwork(*self._widen_tau_network(features))

    def widen_network(self) -> Weights:
        """The weights for requests. Features that they were not trained on have no effect."""
        return self._widen_network(list_feature_names(self.manifest.cost_model))

    def _widen_network(self, features: FeatureNames) -> Weights:
        columns = self.manifest.features.locate(features)
        return Weights(self.manifest.network, self.arrays).widen(columns)

    def _widen_tau_network(self, features: FeatureNames) -> Weights:
        shape = self.manifest.tau_network
        assert shape is not None, "the bundle must decide tau"
        arrays = {name: self.arrays[TAU_PREFIX + name] for name in shape.list_tensor_shapes()}
        return Weights(shape, arrays).widen(self.manifest.features.locate(features, of_taus=True))

    def check_model(self, scenario: Scenario) -> None:
        """Raise InvalidBundle unless the bundle was trained for the scenario's model."""
        trained = self.manifest.cost_model.model
        if trained != scenario.model:
            raise InvalidBundle(
                f"this bundle is for model {trained!r}, the scenario uses model {scenario.model!r}:"
                f" train one with `drlctl train {quote(scenario.model, scenario.argument)}`"
            )

    def check_version(self, version: str) -> None:
        """Raise InvalidBundle if the bundle was trained for another version of its model."""
        trained = self.manifest.cost_model
        if not trained.fits_version(version):
            raise InvalidBundle(
                f"the bundle was trained for version {trained.model_version} of {trained.model!r},"
                f" got version {version}; train a bundle with `drlctl train"
                f" {quote(trained.model)}`, or add the folder of that version with"
                " `drlctl models add FOLDER`"
            )

    def check_built(self, manifest: Manifest) -> None:
        """Raise InvalidBundle unless the bundle was trained for this build of its model."""
        self.check_version(manifest.version)
        self.check_exits(manifest.exit_ends)

    def check_decides(self, cost_model: CostModel) -> None:
        """Raise InvalidBundle if the bundle cannot decide in the scenario of this cost model."""
        if cost_model.job is not None:  # a bundle that decides tau also serves while no job runs
            self.check_taus(cost_model.job)
        self.check_exits(cost_model.exit_ends)

    def check_exits(self, exit_ends: tuple[int, ...]) -> None:
        """Raise InvalidBundle unless the model's exits follow the same stages as in training."""
        trained = self.manifest.cost_model.exit_ends
        if trained != exit_ends:
            raise InvalidBundle(
                f"the bundle was trained for a model with exits after {list(trained)} stages, but"
                f" {self.manifest.cost_model.model!r} was built again and has them after"
                f" {list(exit_ends)}; train a bundle for it"
            )

    def check_action_set(self, digest: str) -> None:
        """Raise InvalidBundle unless the bundle was trained for the action set with this digest."""
        if digest != self.manifest.action_set_digest:
            raise InvalidBundle(
                f"the bundle was trained for the action set {self.manifest.action_set_digest[:12]},"
                f" got {digest[:12]}, because the model, its techniques or the objective differ;"
                " train a bundle for this scenario"
            )

    def compare_origin(self, scenario: str, cost_model: CostModel) -> list[str]:
        """Return a warning for the scenario name and each objective weight that has changed.

        The bundle still works if they differ from those of its training.
        """
        lines = []
        origin = self.manifest.provenance.scenario
        if origin != scenario:
            lines.append(f"the bundle was trained for scenario {origin!r}, here it is {scenario!r}")

        trained = self.manifest.cost_model.objective
        given = cost_model.objective
        for name in given.__struct_fields__:
            before = getattr(trained, name)
            now = getattr(given, name)
            if before != now:
                lines.append(
                    f"the bundle was trained for objective.{name} = {before:g}, here it is {now:g}"
                )
        return lines

    def check_taus(self, job: JobTraits | JobConfig | None) -> None:
        """Raise InvalidBundle unless the bundle was trained with this job's values of tau.

        If `job` is None, it must have been trained without a job.
        """
        trained = _get_taus(self.manifest.cost_model.job)
        offered = _get_taus(job)
        if trained != offered:
            raise InvalidBundle(
                f"the bundle was trained to decide {_describe_taus(trained)}, this scenario needs"
                f" {_describe_taus(offered)}; train a bundle for this scenario"
            )


def _get_taus(job: JobTraits | JobConfig | None) -> tuple[int, ...]:
    return () if job is None else job.taus


def _describe_taus(taus: tuple[int, ...]) -> str:
    if taus:
        return f"tau among {', '.join(map(str, taus))}"
    return "no tau"


def pack_bundle(bundle: Bundle) -> Bundle:
    """The bundle with its digests and its files."""
    weights = pack_tensors(dict(sorted(bundle.arrays.items())))
    manifest = replace(bundle.manifest, weights_sha256=_sha256(weights), digest="")
    manifest = replace(manifest, digest=_hash_manifest(manifest))
    text = encode_json(manifest)
    files = BundleFiles(text, weights)
    return replace(bundle, manifest=manifest, files=files)


def save_bundle(bundle: Bundle, path: Path) -> Bundle:
    """Write a bundle atomically, and return it as `pack_bundle` does.

    Raises OSError and leaves the old bundle intact when writing fails.
    """
    packed = pack_bundle(bundle)
    assert packed.files is not None
    replace_directory(path, packed.files.map_by_name())
    return packed


def load_bundle(path: Path) -> Bundle:
    """Read and verify a bundle. Raises InvalidBundle."""
    return open_bundle(read_bundle(path), path)


def read_bundle(path: Path) -> BundleFiles:
    """The files in a bundle's folder, not verified. Raises InvalidBundle."""
    return BundleFiles(
        _read(path / MANIFEST_NAME, MAX_MANIFEST_BYTES),
        _read(path / WEIGHTS_NAME, MAX_WEIGHTS_BYTES),
    )


def open_bundle(files: BundleFiles, path: Path) -> Bundle:
    """Verify the files of a bundle.

    `path` names the bundle in error messages. Raises InvalidBundle.
    """
    if len(files.manifest) > MAX_MANIFEST_BYTES:
        raise InvalidBundle(
            f"{path / MANIFEST_NAME} has {len(files.manifest)} bytes, at most {MAX_MANIFEST_BYTES}"
            " are allowed"
        )

    manifest, written = _decode_manifest(files.manifest, path)
    _check_manifest(manifest, written, path)
    digest = _sha256(files.weights)
    if digest != manifest.weights_sha256:
        raise InvalidBundle(
            f"{path / WEIGHTS_NAME} is corrupt or belongs to another bundle: its SHA-256 is"
            f" {digest[:12]}, the manifest expects {manifest.weights_sha256[:12]}; copy the bundle"
            " again"
        )

    arrays = _decode_weights(files.weights, _list_tensor_shapes(manifest), path)
    return Bundle(manifest=manifest, arrays=arrays, files=files)


def _read(path: Path, limit: int) -> bytes:
    """Read a regular file of at most `limit` bytes. Raises InvalidBundle."""
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise InvalidBundle(f"{path} is not a regular file")
        if status.st_size > limit:
            raise InvalidBundle(f"{path} has {status.st_size} bytes, at most {limit} are allowed")
        with open_regular(path, "rb") as file:
            data = file.read(limit + 1)
    except OSError as exc:
        raise InvalidBundle(
            f"cannot read {path}: {exc.strerror}; a bundle is a folder with {MANIFEST_NAME} and"
            f" {WEIGHTS_NAME}"
        ) from exc

    if len(data) > limit:
        raise InvalidBundle(
            f"{path} grew to more than {limit} bytes while it was read; load it again"
        )
    return data


class _BundleSchema(msgspec.Struct):
    """The field that manifests of all schemas have."""

    schema: int = BUNDLE_SCHEMA


def _decode_manifest(data: bytes, path: Path) -> tuple[BundleManifest, dict[str, Any]]:
    """The manifest, and the file's JSON object."""
    where = path / MANIFEST_NAME
    try:
        schema = msgspec.json.decode(data, type=_BundleSchema).schema
        if schema == BUNDLE_SCHEMA:
            return msgspec.json.decode(data, type=BundleManifest), msgspec.json.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as exc:
        if has_unknown_name(exc):
            raise InvalidBundle(describe_newer_file(where, str(exc))) from exc
        raise InvalidBundle(f"{where} is not a bundle manifest: {exc}") from exc

    if schema > BUNDLE_SCHEMA:
        raise InvalidBundle(describe_newer_file(where, f"schema {schema} against {BUNDLE_SCHEMA}"))
    raise InvalidBundle(
        f"{where} has schema {schema}, expected {BUNDLE_SCHEMA}; train the bundle again with this"
        " drlctl"
    )


def _check_manifest(manifest: BundleManifest, written: dict[str, Any], path: Path) -> None:
    """Raise InvalidBundle unless the manifest is intact, and this drlctl can run its networks.

    `written` is the JSON object in the manifest's file.
    """
    where = path / MANIFEST_NAME
    if unknown := find_unknown_fields(manifest, written, skipped={"provenance"}):
        raise InvalidBundle(describe_newer_file(where, f"it has the field {unknown[0]}"))

    digest = _hash_manifest(replace(manifest, digest=""), written)
    if digest != manifest.digest:
        raise InvalidBundle(
            f"{where} was changed after it was written: its digest is {digest[:12]}, expected"
            f" {manifest.digest[:12]}; copy the bundle again"
        )

    _check_features(manifest, where)
    _check_network_sizes(manifest, where)
    if hash_decisions(manifest.cost_model.decisions) != manifest.action_set_digest:
        raise InvalidBundle(
            f"{where}: the cost model does not match the action set's digest"
            f" {manifest.action_set_digest[:12]}; train the bundle again"
        )


def _check_features(manifest: BundleManifest, where: Path) -> None:
    """Raise InvalidBundle unless this drlctl computes all features of the bundle."""
    number = read_feature_number(manifest.feature_schema)
    if number > NAMED_SCHEMA:
        raise InvalidBundle(describe_newer_file(where, f"features {number} against {NAMED_SCHEMA}"))
    names = manifest.provenance.features or NUMBERED.get(manifest.feature_schema)
    if names is None or not number:
        raise InvalidBundle(
            f"{where} was trained on features {manifest.feature_schema[:40]}, which this version"
            " cannot compute; train it with this drlctl"
        )

    if missing := names.list_missing(list_feature_names(manifest.cost_model)):
        raise InvalidBundle(describe_newer_file(where, f"it has the feature {missing[0]}"))


def _check_network_sizes(manifest: BundleManifest, where: Path) -> None:
    """Raise InvalidBundle unless both networks have one input for each of their features."""
    features = manifest.features
    if any(len(set(names)) < len(names) for names in msgspec.structs.astuple(features)):
        raise InvalidBundle(f"{where} names one of its features twice; train the bundle again")

    num_state = len(features.state)
    if _get_sizes(manifest.network) != (num_state, len(features.candidates)):
        raise InvalidBundle(
            f"{where}: the network's sizes {_get_sizes(manifest.network)} do not match its"
            " features; train the bundle again"
        )

    expected = (num_state, len(features.taus)) if manifest.cost_model.job is not None else None
    if _get_sizes(manifest.tau_network) != expected:
        raise InvalidBundle(
            f"{where}: the tau network's sizes are {_get_sizes(manifest.tau_network)}, its features"
            f" need {expected}; train the bundle again"
        )


def _get_sizes(network: NetworkShape | None) -> tuple[int, int] | None:
    if network is None:
        return None
    return (network.state_size, network.candidate_size)


def _list_tensor_shapes(manifest: BundleManifest) -> dict[str, tuple[int, ...]]:
    shapes = manifest.network.list_tensor_shapes()
    if manifest.tau_network is not None:
        for name, shape in manifest.tau_network.list_tensor_shapes().items():
            shapes[TAU_PREFIX + name] = shape
    return shapes


def _decode_weights(
    data: bytes, expected: dict[str, tuple[int, ...]], path: Path
) -> dict[str, Float32]:
    """Parse the tensors, and raise InvalidBundle unless they are finite and as `expected`."""
    where = path / WEIGHTS_NAME
    try:
        tensors = parse_tensors(data)
    except (SafetensorError, ValueError, KeyError, TypeError) as exc:
        raise InvalidBundle(f"{where} is not a safetensors file: {exc}") from exc

    if sorted(tensors) != sorted(expected):
        raise InvalidBundle(
            f"{where} contains tensors {sorted(tensors)}, expected {sorted(expected)}"
        )

    for name, shape in expected.items():
        tensor = tensors[name]
        if tensor.dtype != np.float32 or tensor.shape != shape:
            raise InvalidBundle(
                f"{where}: {name} is {tensor.dtype}{list(tensor.shape)}, expected"
                f" float32{list(shape)}"
            )
        if not np.isfinite(tensor).all():
            raise InvalidBundle(f"{where}: {name} contains infinities or NaN")
    return tensors


def _hash_manifest(manifest: BundleManifest, written: dict[str, Any] | None = None) -> str:
    """SHA-256 of the manifest's fields.

    With `written`, the JSON object in the manifest's file, only the fields in that file count.
    """
    fields = msgspec.to_builtins(manifest, order="deterministic")
    if written is not None:
        fields = _as_written(fields, written)
    return _sha256(msgspec.json.encode(fields))


def _as_written(value: Any, written: Any) -> Any:
    """Return `value` with the same fields as `written`, at any depth.

    Fields that `written` lacks are dropped, and those that a newer drlctl has added are copied.
    """
    # The digest depends on the order of the fields. With unknown fields, only the file has that
    # order.
    if isinstance(value, dict) and written.keys() - value.keys():
        return {
            name: _as_written(value[name], part) if name in value else part
            for name, part in written.items()
        }
    if isinstance(value, dict):
        return {
            name: _as_written(part, written[name])
            for name, part in value.items()
            if name in written
        }
    if isinstance(value, list | tuple):
        # Structs can be arrays too.
        return [_as_written(part, other) for part, other in zip(value, written, strict=False)]
    return value


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
