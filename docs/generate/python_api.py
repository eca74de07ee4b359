"""The reference of the Python API: classes and functions that users call, with examples."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any, NamedTuple

from msgspec import Struct

from docs.generate.markdown import field_docstrings, first_paragraph, page, table
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import Policy
from drlctl.agents.training.train import train
from drlctl.agents.wrappers.vecenv import SB3VecEnv, make_sb3_vec
from drlctl.envs.make import make_live, make_live_devices, make_sim, make_sim_vec
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.scenario import load_scenario
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.system.client import Answer, Client


class Section(NamedTuple):
    """A part of the page."""

    title: str
    text: str
    example: str
    """Python code, which a test runs; may be empty."""
    members: tuple[type | Callable[..., Any], ...]


SECTIONS = (
    Section(
        "Environments",
        "`import drlctl` registers two Gymnasium environments. `drlctl/OffloadSim-v0` is a simulator. `drlctl/OffloadLive-v0` starts the"
        " nodes of the scenario as processes and sends real requests. Both have the same spaces and rewards. `gymnasium.make` passes its"
        " keyword arguments to `make_sim` and `make_live`, and `gymnasium.make_vec` to `make_sim_vec`.",
        """\
import drlctl
import gymnasium

env = gymnasium.make("drlctl/OffloadSim-v0", scenario="congested")
features, info = env.reset(seed=1)
cost, ended, truncated = 0.0, False, False
while not (ended or truncated):
    allowed = env.unwrapped.action_masks().nonzero()[0]
    features, reward, ended, truncated, info = env.step(allowed[0])
    cost -= reward
env.close()
print(f"cost of the episode: {cost:.1f}")
""",
        (make_sim, make_live, make_live_devices, make_sim_vec, OffloadEnv, OffloadVectorEnv),
    ),
    Section(
        "Requests",
        """\
`Client` sends pictures or arrays to a running system, for example that of `drlctl up`:

```python
from drlctl.system.client import Client

with Client() as client:
    print(client.infer("photo.jpg").answer)
```

[examples/ask_system.py](../../examples/ask_system.py) is a complete script.""",
        "",
        (Client, Client.infer, Answer),
    ),
    Section(
        "Training",
        "`make_sb3_vec` is the fast simulator for the algorithms of Stable-Baselines3. `train` is the function behind `drlctl train`.",
        """\
import drlctl
from stable_baselines3 import PPO

env = drlctl.make_sb3_vec("congested", num_envs=8)
agent = PPO("MultiInputPolicy", env, n_steps=32, batch_size=64, n_epochs=1)
agent.learn(total_timesteps=256)
""",
        (make_sb3_vec, SB3VecEnv, train),
    ),
    Section(
        "Policies",
        "A policy is any object with the members of `Policy`. `drlctl evaluate --policy module:Class` runs your own. The"
        " factory receives two cost models: that of all valid decisions, and"
        " that of the catalogue, the smaller selection from which the learned policy chooses.",
        """\
from drlctl.agents.policy import Policy
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.messages import Decision, Observation


class FirstDecision:
    \"\"\"Decide the same for every request.\"\"\"

    name = "first"

    def __init__(self, cost_model: CostModel) -> None:
        self._decision = cost_model.decisions[0]

    def reset(self, seed: int) -> None:
        \"\"\"Do nothing: the policy has no state.\"\"\"

    def decide(self, observation: Observation) -> Decision:
        \"\"\"The first decision of the catalogue.\"\"\"
        return self._decision


def first_decision(decisions: CostModel, catalogue: CostModel) -> Policy:
    \"\"\"Make the policy.\"\"\"
    return FirstDecision(catalogue)
""",
        (Policy,),
    ),
    Section(
        "Bundles and scenarios",
        "`drlctl train` writes the learned policy as a bundle. `BundlePolicy(load_bundle(path))` is a `Policy`, and needs no torch.",
        "",
        (load_bundle, BundlePolicy, load_scenario),
    ),
)


def python_page() -> str:
    """docs/reference/python.md."""
    parts = []
    for section in SECTIONS:
        parts += [f"## {section.title}", section.text]
        parts += [f"```python\n{section.example}```"] if section.example else []
        for member in section.members:
            parts += _describe(member)
    return page("Python API", *parts)


def _describe(member: type | Callable[..., Any]) -> Iterator[str]:
    name = member.__qualname__
    yield f"### `{name}`"
    code = f"from {member.__module__} import {name.partition('.')[0]}"
    called = vars(member).get("__init__") if isinstance(member, type) else member
    if isinstance(called, FunctionType) and inspect.signature(called).parameters and not getattr(member, "_is_protocol", False):
        code += f"\n\n{_signature(called, name)}"
    yield f"```python\n{code}\n```"
    yield inspect.cleandoc(member.__doc__ or "")
    if isinstance(member, type):
        inherited = {name for base in member.__mro__[1:] for name in vars(base)}
        own = [(name, value) for name, value in vars(member).items() if not name.startswith("_") and name not in inherited]
        rows = [(f"`{field}`", meaning) for field, meaning in field_docstrings(member).items()] if issubclass(member, Struct) else []
        rows += [(f"`{name}`", first_paragraph(value.__doc__)) for name, value in own if isinstance(value, FunctionType | property)]
        yield from [table(("member", "meaning"), rows)] if rows else []


def _signature(function: FunctionType, name: str) -> str:
    """The first lines of the definition as a call: `name(argument: type = default) -> type`."""
    source = textwrap.dedent(inspect.getsource(function))
    (definition,) = ast.parse(source).body
    assert isinstance(definition, ast.FunctionDef)
    lines = "\n".join(source.splitlines()[definition.lineno - 1 : definition.body[0].lineno - 1])
    call = re.sub(r"^def \w+\((\s*)(self,?\s*)?", lambda found: f"{name}({found[1]}", lines)
    return call.removesuffix(":").removesuffix(" -> None")
