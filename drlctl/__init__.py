"""A deep-RL controller that decides for each request where and how a neural network runs.

The network can run on a device, an edge server and the cloud. Importing drlctl registers the
Gymnasium environments `drlctl/OffloadSim-v2` and `drlctl/OffloadLive-v2`, and the benchmark's
tasks:

    import drlctl, gymnasium
    env = gymnasium.make("drlctl/OffloadSim-v2", scenario="congested")

The names in `__all__` are the public API (docs/reference/python.md). All modules below this one may
change with any version.

Nodes, the daemon and the command line import this package too, but not Gymnasium, because that
takes 0.2 s. If Gymnasium is not imported yet, the environments are therefore registered when it is.
In the same way, drlctl begins to watch ONNX Runtime's options for `InferenceSession`.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import os
import sys
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from drlctl.agents.policy import NoDecision, Policy
    from drlctl.agents.wrappers.function import as_policy
    from drlctl.api import (
        add_model,
        evaluate,
        fit,
        load_policy,
        load_summary,
        simulate,
        sweep,
        train,
        up,
    )
    from drlctl.client.client import AsyncClient, Client
    from drlctl.client.onnx.session import InferenceSession, patch_onnxruntime
    from drlctl.client.responses import DeadlineMissed, InferenceResponse, Overloaded, RequestFailed
    from drlctl.envs.cost.model import CostModel
    from drlctl.envs.cost.predictor import Predictor
    from drlctl.envs.features.encoder import Encoder
    from drlctl.envs.features.view import AllFeatures
    from drlctl.envs.scenario import Scenario, load_scenario
    from drlctl.frontends.cameras.iterator import InferredFrame, infer_video
    from drlctl.runtime.errors import DrlctlError, InvalidInput, PeerLost
    from drlctl.runtime.messages import Decision, Observation, Outcome
    from drlctl.workflows.environments import make_live_devices, make_pettingzoo, make_sb3_vec
    from drlctl.workflows.tasks import score_task

__version__ = "0.5.0"

__all__ = [
    "add_model", "up", "train", "evaluate", "sweep", "simulate", "as_policy", "fit",
    "load_scenario", "load_policy", "load_summary", "Scenario",
    "make_sb3_vec", "make_live_devices", "make_pettingzoo", "score_task",
    "InferenceSession", "patch_onnxruntime",
    "Client", "AsyncClient", "InferenceResponse", "RequestFailed", "DeadlineMissed", "Overloaded",
    "infer_video", "InferredFrame",
    "Policy", "Observation", "Decision", "Outcome", "NoDecision",
    "CostModel", "Predictor", "Encoder", "AllFeatures",
    "DrlctlError", "InvalidInput", "PeerLost",
]  # fmt: skip

_MODULES = {
    "drlctl.agents.policy": ("NoDecision", "Policy"),
    "drlctl.agents.wrappers.function": ("as_policy",),
    "drlctl.api": (
        "add_model",
        "evaluate",
        "fit",
        "load_policy",
        "load_summary",
        "simulate",
        "sweep",
        "train",
        "up",
    ),
    "drlctl.envs.cost.model": ("CostModel",),
    "drlctl.envs.cost.predictor": ("Predictor",),
    "drlctl.envs.features.encoder": ("Encoder",),
    "drlctl.envs.features.view": ("AllFeatures",),
    "drlctl.workflows.environments": ("make_live_devices", "make_pettingzoo", "make_sb3_vec"),
    "drlctl.workflows.tasks": ("score_task",),
    "drlctl.envs.scenario": ("Scenario", "load_scenario"),
    "drlctl.runtime.errors": ("DrlctlError", "InvalidInput", "PeerLost"),
    "drlctl.runtime.messages": ("Decision", "Observation", "Outcome"),
    "drlctl.client.responses": (
        "InferenceResponse",
        "DeadlineMissed",
        "Overloaded",
        "RequestFailed",
    ),
    "drlctl.client.client": ("AsyncClient", "Client"),
    "drlctl.client.onnx.session": ("InferenceSession", "patch_onnxruntime"),
    "drlctl.frontends.cameras.iterator": ("InferredFrame", "infer_video"),
}
"""The public names by the module that defines them."""

# drlctl/runtime and three other subpackages are links to folders beside this one. In a zip archive,
# and in most clones on Windows, the links are text files, so Python must search the parent folder.
if os.path.isfile(os.path.join(__path__[0], "runtime")):
    __path__.append(os.path.dirname(__path__[0]))

# Without this variable, ONNX Runtime sends telemetry and writes an identifier into the home folder.
# It reads the variable when it is imported.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")


def __getattr__(name: str) -> Any:
    """Import a public name when it is first used, so that nodes and clients start quickly."""
    for module, names in _MODULES.items():
        if name in names:
            return getattr(importlib.import_module(module), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*__all__, "__version__"]


class _AfterImport(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """An import hook that calls a function after a package is imported."""

    def __init__(self, package: str, call: Callable[[], None]) -> None:
        self._package = package
        self._call = call

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Replace the package's loader by this one.

        The hook stays until the import, because a caller may only look for it.
        """
        if name != self._package:
            return None

        sys.meta_path.remove(self)  # or else the search would call this method again
        try:
            spec = importlib.util.find_spec(name)
        finally:
            sys.meta_path.insert(0, self)

        if spec is not None and spec.loader is not None:
            self._loader = spec.loader
            spec.loader = self
        return spec

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType | None:
        """Call the package's own loader."""
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        """Run the package's code, then the function."""
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)

        if self in sys.meta_path:
            sys.meta_path.remove(self)
        self._call()


def _register_envs() -> None:
    from drlctl.envs.register import register_envs

    register_envs()


_CAME_AFTER_ONNXRUNTIME = "onnxruntime" in sys.modules


def _watch_options() -> None:
    from drlctl.client.onnx.options import watch_options

    watch_options(sys.modules["onnxruntime"], is_late=_CAME_AFTER_ONNXRUNTIME)


def _call_after_import(package: str, call: Callable[[], None]) -> None:
    """Call a function as soon as a package is imported, or at once if it already is."""
    if sys.modules.get(package):
        call()
    else:
        sys.meta_path.insert(0, _AfterImport(package, call))


_call_after_import("gymnasium", _register_envs)
_call_after_import("onnxruntime", _watch_options)
