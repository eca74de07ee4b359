"""The steps of `drlctl up` around the start of its site."""

from __future__ import annotations

import contextlib
import shlex
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace
from PIL import Image

from drlctl.agents.learned.bundle import Bundle
from drlctl.console.output import ProgressLine
from drlctl.envs.scenario import Scenario, list_shipped_scenarios, load_scenario
from drlctl.frontends.inference_protocol import encode_outputs
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.models.build import ensure_model, ensure_models
from drlctl.site.folder import get_temporary_site_dir, occupy
from drlctl.workflows.modelling.building import resolve_models
from drlctl.workflows.profiles.profiling import adapt_to_model


def choose_scenario(
    name: str, settings: Sequence[str] | None, models: list[str], trained: Bundle | None
) -> Scenario:
    """The scenario with all its models, which are built if needed.

    The model of the bundle is the first.

    By default, a policy runs in the scenario that it was trained for, and an application's model at
    the speed of this host.
    """
    default = "local" if models and trained is None else "congested"
    if trained is not None and trained.manifest.provenance.scenario in list_shipped_scenarios():
        default = trained.manifest.provenance.scenario

    scenario = load_scenario(name or default, settings=settings)
    models = resolve_models(models)
    if trained is not None:
        models = [trained.manifest.cost_model.model, *models]

    first, *others = dict.fromkeys([*(models or [scenario.model]), *scenario.other_models])
    with ProgressLine() as progress:
        ensure_models([first, *others], progress)
        return replace(adapt_to_model(scenario, first, progress), other_models=tuple(others))


@contextlib.contextmanager
def occupy_temporary_site() -> Iterator[Path]:
    """The empty folder in which clients and commands look for the site of `drlctl up`.

    Raises InvalidConfig if it is in use.
    """
    folder = get_temporary_site_dir().absolute()
    with occupy(
        folder.parent,
        "`drlctl up` runs already; stop it, or give this one another folder in $DRLCTL_SITE",
    ):
        shutil.rmtree(folder, ignore_errors=True)  # a killed `up` leaves its site behind
        try:
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)


def name_inputs(inputs: list[np.ndarray], manifest: Manifest) -> dict[str, np.ndarray]:
    """The inputs of an example by name, as a client of the original model would send them."""
    return dict(
        zip(
            manifest.input_names,
            OwnInputs(manifest).convert(inputs) if manifest.own_inputs else inputs,
            strict=True,
        )
    )


def write_example_request(model: str, url: str, site: Path) -> str:
    """Write an example input into the site's folder, and return the curl command that sends it."""
    directory = ensure_model(model)
    manifest = load_manifest(directory)
    if manifest.images:
        file = site / "example.jpg"
        Image.radial_gradient("L").save(file)
    elif manifest.text:
        file = site / "example.txt"
        file.write_text("What a wonderful day!")
    else:
        file = site / "example.json"
        tensors = name_inputs(load_examples(directory, "test").inputs(0), manifest)
        file.write_bytes(
            msgspec.json.encode({"inputs": encode_outputs(tensors, None, manifest).described})
        )

    command = shlex.join(["curl", "--data-binary", f"@{file}", f"{url}/v2/models/{model}/infer"])
    if url.startswith("https:"):
        keys = shlex.quote(f"{site}/node/keys")
        command += f' --cacert {keys}/http.crt --oauth2-bearer "$(cat {keys}/http.token)"'
    return command
