"""The policy for a built model that nobody has trained one for."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from drlctl.agents.learned.bundle import Bundle, save_bundle
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.runtime.models.build import ensure_model
from drlctl.serving.generalist import SCENARIO, generalist_for, measure_reference


def generalist_bundle(model_dir: Path, scenario: Scenario | None = None) -> Bundle:
    """The generalist for the model in a folder, on any machines and links.  It takes seconds, and needs neither nodes nor torch.

    `scenario` gives the objective and the usual deadline; default: `local`, with 2 s.  The bundle is not signed: `save_bundle` does that.
    Raises UnknownModel if the folder is damaged.
    """
    scenario = scenario or load_scenario(SCENARIO)
    created_at = datetime.now(UTC).isoformat(timespec="seconds")
    return generalist_for(measure_reference(model_dir, scenario), scenario, created_at)


@contextlib.contextmanager
def generalist_folder(scenario: Scenario) -> Iterator[Path]:
    """A temporary folder with the generalist's bundle for a scenario.  Raises what `ensure_model` raises."""
    with tempfile.TemporaryDirectory(prefix="drlctl-") as folder:
        save_bundle(generalist_bundle(ensure_model(scenario.model), scenario), Path(folder) / "bundle")
        yield Path(folder) / "bundle"
