"""Networks from factories, the functions `package.module:factory` that return an `nn.Module`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from drlctl.runtime.config.factories import import_factory
from drlctl.runtime.errors import DrlctlError, InvalidInput, InvalidModel


def find_factory(target: str) -> Callable[..., Any]:
    """Import the factory `package.module:name`. Raises InvalidModel if it does not exist."""
    try:
        return import_factory(target)
    except InvalidInput as exc:
        raise InvalidModel(str(exc)) from exc


def make_network(target: str, arguments: Mapping[str, Any], seed: int) -> nn.Module:
    """Call a factory with torch's random generator seeded by `seed`, and restore the generator.

    Raises InvalidModel like `call_factory`.
    """
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return call_factory(target, arguments)


def call_factory(target: str, arguments: Mapping[str, Any]) -> nn.Module:
    """Call a factory.

    Raises InvalidModel if it does not exist, raises an error, or does not return an `nn.Module`.
    """
    factory = find_factory(target)
    try:
        network = factory(**arguments)
    except DrlctlError:
        raise
    except Exception as exc:
        raise InvalidModel(f"{target} raised {type(exc).__name__}: {exc}") from exc
    if not isinstance(network, nn.Module):
        raise InvalidModel(f"{target} must return a torch.nn.Module, got {type(network).__name__}")
    return network


def filter_arguments(target: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments for which the factory has parameters.

    Raises InvalidModel if the factory does not exist.
    """
    parameters = inspect.signature(find_factory(target)).parameters
    return {name: value for name, value in arguments.items() if name in parameters}
