"""Recipes for models of photographs that do not come with drlctl.  Such a model is built if its photographs are in `data_dir()`."""

from __future__ import annotations

import tarfile
from pathlib import Path

import msgspec

from drlctl.runtime.errors import DrlctlError, InvalidDataset
from drlctl.runtime.extras import needs_extra
from drlctl.runtime.files import below, cache_dir, data_dir, locked
from drlctl.runtime.models.added import hub
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.zoo import ModelSpec


class Recipe(msgspec.Struct, frozen=True, kw_only=True):
    """How a model is built, as by `drlctl models build`."""

    architecture: str
    options: ModelOptions
    weights: str
    """Name of the file with pretrained weights, in the folder `weights` of the cache."""
    repository: str
    """The repository of the Hugging Face hub from which the weights are downloaded if that file is missing."""
    places: tuple[str, ...]
    """Where the photographs can be in the folder of data sets: folders, or a .tar file."""
    source: str
    """Where users get the photographs."""

    def spec(self) -> ModelSpec:
        """The model's specification.  Raises MissingExtra, and like `photographs` and `weights_file`."""
        with needs_extra("train", f"building {self.options.name}"):
            from drlctl.runtime.models.added.training_spec import make_spec
        photographs = self.photographs()  # before the weights, which are easier to get
        return make_spec(self.architecture, msgspec.structs.replace(self.options, data=str(photographs), weights=str(self.weights_file())))

    def photographs(self) -> Path:
        """The folder with photographs, unpacked if necessary.  Raises InvalidDataset if there is none."""
        base = data_dir()
        found = [path for path in (base / place for place in self.places) if path.exists()] if base is not None else []
        if not found:
            where = f"{base} has none of {', '.join(self.places)}" if base is not None else "DRLCTL_DATA is not set"
            raise InvalidDataset(
                f"the photographs for {self.options.name!r} are missing: {where}; get them from {self.source} and set DRLCTL_DATA to"
                " the folder that contains them"
            )
        return found[0] if found[0].is_dir() else _unpacked(found[0], self.options.name)

    def weights_file(self) -> Path:
        """The pretrained weights.  Raises errors like `hub.download`."""
        path = cache_dir() / "weights" / self.weights
        try:
            return path if path.is_file() else hub.download(self.repository, hub.WEIGHTS)
        except DrlctlError as exc:
            raise type(exc)(f"{exc}; or save {hub.WEIGHTS} of {self.repository} as {path}") from exc


def _unpacked(archive: Path, name: str) -> Path:
    """The folder with the files of a .tar archive, in the cache."""
    folder = cache_dir() / "data" / name
    folder.parent.mkdir(parents=True, exist_ok=True)
    with locked(folder.with_suffix(".lock")):
        if not folder.exists():
            unfinished = folder.with_suffix(".unpacking")
            with tarfile.open(archive) as packed:
                for member in packed:
                    path = below(unfinished, member.name)
                    content = packed.extractfile(member)
                    if path is not None and content is not None:  # a file, and inside the folder
                        path.parent.mkdir(parents=True, exist_ok=True)
                        path.write_bytes(content.read())
            unfinished.rename(folder)
    return folder


RECIPES = {
    "grocery": Recipe(
        architecture="efficientnet-lite0",
        options=ModelOptions(name="grocery", num_exits=2, variants=("fp32", "int8", "robust", "robust+int8", "narrow", "narrow+int8")),
        weights="efficientnet_lite0.safetensors",
        repository="timm/efficientnet_lite0.ra_in1k",
        places=("GroceryStoreDataset", "grocery", "images/grocery/grocery.tar", "grocery.tar", "dataset"),
        source="https://github.com/marcusklasson/GroceryStoreDataset",
    ),
}
