"""The steps of `drlctl up` around the start of its site."""

from __future__ import annotations

import contextlib
import shlex
import shutil
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace
from PIL import Image

from drlctl.agents.learned.bundle import Bundle
from drlctl.envs.scenario import Scenario, load_scenario, override_settings
from drlctl.experiments.profiles.profiling import adapt_to_model
from drlctl.frontends.inference_protocol import encode_outputs
from drlctl.http_server.server import parse_host_port
from drlctl.operate.local_site import find_free_port
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.advice import set_advised_site
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.models.build import ensure_model, ensure_models
from drlctl.site.folder import find_site_dir, get_temporary_site_dir, occupy
from drlctl.workflows.modelling.sites import remember_site


def choose_scenario(
    name: str, settings: Sequence[str] | None, models: list[str], trained: Bundle | None
) -> Scenario:
    """The scenario with all its models, which are built if needed.

    `models` are names. The model of the bundle comes first.

    Without the `name` of a scenario, a model or a bundle runs at the real speed of this host, and a
    bundle keeps the objective that it was trained for.
    """
    scenario = load_scenario(name or ("local" if models or trained else "congested"))
    if trained is not None and not name:
        scenario = replace(scenario, objective=trained.manifest.cost_model.objective)
    scenario = override_settings(scenario, settings)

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
        remember_site(folder)
        if find_site_dir().absolute() != folder:
            set_advised_site(folder)
        try:
            yield folder
        finally:
            set_advised_site(None)
            shutil.rmtree(folder, ignore_errors=True)


def choose_http_address(http: str) -> str:
    """The HOST:PORT for requests, with a free port in place of 0.

    Raises InvalidConfig if the port is in use.
    """
    host, port = parse_host_port(http)
    if not port:
        return f"{http.rpartition(':')[0]}:{find_free_port()}"

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, port), family=family).close()
    except OSError as exc:
        raise InvalidConfig(
            f"cannot listen on {http}: {exc.strerror}; choose another address with"
            " --http, such as 127.0.0.1:8080"
        ) from exc
    return http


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
