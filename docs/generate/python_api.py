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

import drlctl
from docs.generate.docstrings import field_docstrings, has_sections, to_line, to_markdown
from docs.generate.markdown import page, table
from drlctl.client.submitter import RequestOptions
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.experiments.compare.report.summary import PolicySummary
from drlctl.experiments.results.records import Record
from drlctl.workflows.environments import make_live, make_sim, make_sim_vec, make_task


class Section(NamedTuple):
    """A part of the page."""

    title: str
    text: str
    example: str
    """Python code, which a test runs; may be empty."""
    members: tuple[type | Callable[..., Any], ...]


INTRODUCTION = """\
The names that this page writes as `drlctl.NAME` are the public API. The others are types that
you receive, or functions that Gymnasium calls. The modules below `drlctl` may change with any
version.

The examples assume `import drlctl`. Those with a client need a running `drlctl up`, which serves
a classifier of digits, and `seven.png` from the folder `examples`."""

SECTIONS = (
    Section(
        "Serve a model",
        """\
```python
import drlctl

model = drlctl.add_model("classifier.onnx", preprocess="imagenet")
with drlctl.up(model, settings=["workload.deadline_s=300ms"]) as client:
    print(client.infer("photo.jpg"))
```""",
        "",
        (drlctl.up, drlctl.add_model),
    ),
    Section(
        "Train and compare",
        "These functions mirror the commands. A scenario is the name of a built-in one, the path"
        " of a TOML file, or a `Scenario`.",
        """\
import drlctl

scenario = drlctl.load_scenario("congested", settings=["workload.deadline_s=0.3"])
summary = drlctl.evaluate(scenario, ["greedy", "cloud-only"], episodes=20)
print(summary.policies["cloud-only"].difference.phrase)
""",
        (
            drlctl.train,
            drlctl.evaluate,
            drlctl.sweep,
            drlctl.simulate,
            drlctl.as_policy,
            drlctl.fit,
            drlctl.load_scenario,
            drlctl.load_policy,
            drlctl.load_summary,
        ),
    ),
    Section(
        "Environments",
        "`import drlctl` registers two Gymnasium environments. `drlctl/OffloadSim-v2` is a"
        " simulator. `drlctl/OffloadLive-v2` starts the nodes of the scenario as processes and"
        " sends real requests. Both have the same spaces and rewards. `gymnasium.make` passes its"
        " keyword arguments to `make_sim` and `make_live`, and `gymnasium.make_vec` to"
        " `make_sim_vec`. It also registers"
        " [the benchmark's tasks](../train/own-algorithm.md#the-benchmark), whose"
        " arguments go to `make_task`.",
        """\
import drlctl
import gymnasium

env = gymnasium.make("drlctl/OffloadSim-v2", scenario="congested")
features, info = env.reset(seed=1)
cost, ended, truncated = 0.0, False, False
while not (ended or truncated):
    allowed = env.unwrapped.action_masks().nonzero()[0]
    features, reward, ended, truncated, info = env.step(allowed[0])
    cost -= reward
env.close()
print(f"cost of the episode: {cost:.1f}")
""",
        (
            make_sim,
            make_live,
            drlctl.make_live_devices,
            drlctl.make_pettingzoo,
            make_sim_vec,
            make_task,
            drlctl.score_task,
            OffloadEnv,
            OffloadVectorEnv,
        ),
    ),
    Section(
        "Requests",
        """\
`Client` and `AsyncClient` send images or arrays to a running site, such as that of `drlctl up`:

```python
import drlctl

with drlctl.Client() as client:
    print(client.infer("photo.jpg").prediction)
```

[Send requests](../deploy/requests.md#python) lists all inputs and errors.""",
        "",
        (drlctl.Client, RequestOptions, drlctl.AsyncClient, drlctl.InferenceResponse),
    ),
    Section(
        "Video",
        "`infer_video` yields the frames of [a camera or a recording](../deploy/cameras.md) with"
        " their results.",
        "",
        (drlctl.infer_video, drlctl.InferredFrame),
    ),
    Section(
        "ONNX Runtime",
        "[One changed line](../deploy/requests.md#offload-an-onnx-runtime-application)"
        " offloads an ONNX Runtime application.",
        "",
        (drlctl.InferenceSession, drlctl.patch_onnxruntime),
    ),
    Section(
        "Stable-Baselines3",
        "`make_sb3_vec` wraps the fast simulator for Stable-Baselines3.",
        """\
import drlctl
from stable_baselines3 import PPO

env = drlctl.make_sb3_vec("congested", num_envs=8)
agent = PPO("MultiInputPolicy", env, n_steps=32, batch_size=64, n_epochs=1)
agent.learn(total_timesteps=256)
""",
        (drlctl.make_sb3_vec,),
    ),
    Section(
        "Policies",
        "A policy is any object with `decide`. `drlctl evaluate --policy module:Class` runs your"
        " own, and so do these functions.",
        """\
import drlctl


class First:
    def __init__(self, decisions: drlctl.CostModel, action_set: drlctl.CostModel) -> None:
        self.decision = action_set.decisions[0]

    def decide(self, observation: drlctl.Observation) -> drlctl.Decision:
        return self.decision


print(drlctl.simulate("calm", First)[0].latency_s)
""",
        (
            drlctl.Policy,
            drlctl.Observation,
            drlctl.Decision,
            drlctl.NoDecision,
            drlctl.CostModel,
            drlctl.Predictor,
            drlctl.Encoder,
            drlctl.AllFeatures,
        ),
    ),
    Section(
        "Results and errors",
        "A `Record` is a request of an evaluation, and an `Outcome` is what the device reports of"
        " a request. `policies` of a summary maps names to `PolicySummary`, which also has [the"
        " metrics](metrics.md) as fields. `drlctl.Scenario` has the keys of [scenario"
        " files](scenario.md) as fields.",
        "",
        (
            PolicySummary,
            Record,
            drlctl.Outcome,
            drlctl.DrlctlError,
            drlctl.InvalidInput,
            drlctl.PeerLost,
            drlctl.RequestFailed,
            drlctl.DeadlineMissed,
            drlctl.Overloaded,
        ),
    ),
)


def python_page() -> str:
    """docs/reference/python.md."""
    parts = [INTRODUCTION]
    for section in SECTIONS:
        parts += [f"## {section.title}", section.text]
        parts += [f"```python\n{section.example}```"] if section.example else []
        for member in section.members:
            parts += _describe(member)
    return page("Python API", *parts)


def _describe(member: type | Callable[..., Any]) -> Iterator[str]:
    """The parts of the page for a class or a function."""
    name = member.__qualname__
    if name in drlctl.__all__:
        name = f"drlctl.{name}"

    yield f"### `{name}`"
    if isinstance(member, type):
        yield from _describe_class(member, name)
        return

    if inspect.signature(member).parameters:
        yield _signature(member, name)
    yield to_markdown(member.__doc__)


def _describe_class(kind: type, name: str) -> Iterator[str]:
    """The constructor and docstring of a class, and its members.

    A method whose docstring has sections gets its own heading. The other members share a table.
    """
    constructor = vars(kind).get("__init__")
    is_protocol = getattr(kind, "_is_protocol", False)
    has_constructor = isinstance(constructor, FunctionType) and not is_protocol
    if has_constructor:
        yield _signature(constructor, name)
    yield to_markdown(kind.__doc__)
    if has_constructor and has_sections(constructor.__doc__):
        yield to_markdown(constructor.__doc__)

    public = {key: value for key, value in vars(kind).items() if not key.startswith("_")}
    detailed = {
        key: value
        for key, value in public.items()
        if isinstance(value, FunctionType) and has_sections(value.__doc__)
    }
    inherited = {key for base in kind.__mro__[1:] for key in vars(base)}

    meanings = field_docstrings(kind) if issubclass(kind, Struct | dict) else {}
    for key, value in public.items():
        is_listed = key not in inherited and key not in detailed
        if is_listed and isinstance(value, FunctionType | property):
            meanings[key] = to_line(value.__doc__)
    if meanings:
        yield table(("member", "meaning"), ((f"`{key}`", text) for key, text in meanings.items()))

    for key, method in detailed.items():
        yield f"#### `{name}.{key}`"
        yield _signature(method, f"{kind.__name__}.{key}")
        yield to_markdown(method.__doc__)


def _signature(function: Callable[..., Any], name: str) -> str:
    """A code block with the head of a definition as a call: `name(argument: type) -> type`."""
    source = textwrap.dedent(inspect.getsource(function))
    (definition,) = ast.parse(source).body
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)
    head = "\n".join(source.splitlines()[definition.lineno - 1 : definition.body[0].lineno - 1])

    call = re.sub(r"def \w+\((\s*)(self,?\s*)?", rf"{name}(\1", head, count=1)
    return f"```python\n{call.removesuffix(':').removesuffix(' -> None')}\n```"
