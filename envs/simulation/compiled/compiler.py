"""Compiles the event loop with numba, once, in about a minute.

numba keeps the result beside the code, or in the user's cache.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import logging
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import FunctionType
from typing import Any, NamedTuple

from drlctl.envs.simulation.compiled import (
    attempts,
    device,
    dispatcher,
    estimator,
    events,
    failover,
    hops,
    local_steps,
    loop,
    observation,
    pipeline,
    routing,
    safety_net,
    servers,
    state,
    video,
    workers,
)
from drlctl.runtime.core import accounts, admission, latency, packet_sizes, reserve, routes
from drlctl.runtime.core.device import late_throttle
from drlctl.runtime.core.peers import congestion, contention, heartbeat, link_estimate
from drlctl.runtime.core.reports import track_record, trends
from drlctl.runtime.energy import radio, thermal
from drlctl.runtime.transport import rate_filter, tcp_model

log = logging.getLogger(__name__)

MODULES = (
    *(loop, device, servers, observation, routing, dispatcher, failover, pipeline, estimator),
    safety_net,
    *(local_steps, hops, workers, events, attempts, state, video),
    *(
        accounts,
        admission,
        congestion,
        contention,
        heartbeat,
        late_throttle,
        latency,
        link_estimate,
        packet_sizes,
        radio,
        rate_filter,
        reserve,
        routes,
        tcp_model,
        thermal,
        track_record,
        trends,
    ),
)
"""Compiled code may call the functions of these modules.

Those that it calls must allocate nothing, and take no keyword-only arguments.
"""
OPTIONS: dict[str, Any] = {"_nrt": False, "error_model": "numpy"}
"""numba's options.

Without reference counting and division checks, the loop compiles and runs several times as fast.
"""
SPECIAL: dict[object, dict[str, Any]] = {
    loop.get_sim: {"inline": "always"},
    hops.get_rates: {"_nrt": True},
    hops.get_transfers: {"_nrt": True},
    safety_net.get_claims: {"_nrt": True},
}
"""Functions that need other options, as they return a tuple with a record or part of an array."""
COMPILER_FILES = ("compiler.py", "helper_pipeline.py", "reference_type.py")


class CompiledLoop(NamedTuple):
    """The compiled entry points of loop.py."""

    start_all: Callable[..., None]
    advance_all: Callable[..., tuple[int, int]]
    fork_all: Callable[..., None]


@cache
def compile_loop() -> CompiledLoop:
    """The entry points of the event loop.

    Each is compiled or loaded at its first call. Raises ImportError without numba.
    """
    from numba.extending import register_jitable

    from drlctl.envs.simulation.compiled import reference_type  # noqa: F401  # it registers itself
    from drlctl.envs.simulation.compiled.helper_pipeline import HelperPipeline

    for module in MODULES:
        for _, function in inspect.getmembers(module, inspect.isfunction):
            if function.__module__ == module.__name__:
                options = OPTIONS | SPECIAL.get(function, {})
                register_jitable(pipeline_class=HelperPipeline, no_cfunc_wrapper=True, **options)(
                    function
                )
    digest = _hash_sources()
    return CompiledLoop(*(_compile(getattr(loop, name), digest) for name in CompiledLoop._fields))


def _compile(function: FunctionType, digest: str) -> Any:
    """Compile a function, or load it if the cache has it under `digest`.

    numba's own key is the text of the function's file and its line number. That misses changes in
    other files and includes prose, so numba sees a fixed location while it opens the cache.
    """
    import numba

    anchor = Path(__file__).with_name("cache_anchor.py")
    anchored_code = function.__code__.replace(co_filename=str(anchor), co_firstlineno=1)
    named = FunctionType(anchored_code, function.__globals__)
    named.__qualname__ = f"{function.__name__}_{digest}"
    try:
        compiled = numba.njit(cache=True, **OPTIONS)(named)
    except RuntimeError as exc:
        log.debug(
            "each process compiles the simulator, because numba has no folder for it: %s", exc
        )
        return numba.njit(**OPTIONS)(function)
    named.__code__ = function.__code__  # so that compilation errors show the real location

    if function is loop.advance_all and not any(
        Path(compiled.stats.cache_path).glob(f"*{named.__qualname__}*")
    ):
        log.warning("compiling the simulator, which takes about a minute and happens once")
    return compiled


def _hash_sources() -> str:
    """A short hash of the compiler, of the code of MODULES, and of the numbers that they import."""
    digest = hashlib.sha256()
    for name in COMPILER_FILES:
        digest.update(dump_code(Path(__file__).with_name(name)))
    for module in MODULES:
        digest.update(dump_code(Path(inspect.getfile(module))))
        digest.update(
            repr(
                [
                    (name, value)
                    for name, value in vars(module).items()
                    if isinstance(value, int | float)
                ]
            ).encode()
        )
    return digest.hexdigest()[:12]


def dump_code(path: Path) -> bytes:
    """The syntax tree of a Python file, without its docstrings, comments and layout."""
    tree = ast.parse(path.read_bytes())
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            node.body = [statement for statement in node.body if not _is_docstring(statement)]
    return ast.dump(tree).encode()


def _is_docstring(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
