"""Teaches numba the function `refer_to` of references.py. Importing this module is enough."""

from __future__ import annotations

from typing import Any

from numba import extending
from numba.core import cgutils, types
from numba.core.typing.templates import AttributeTemplate

from drlctl.envs.simulation.compiled.references import refer_to


class Reference(types.Type):
    """The type of a named tuple's address. It has the fields of the tuple."""

    def __init__(self, target: Any) -> None:
        self.target = target
        super().__init__(f"Reference({target.instance_class.__name__})")

    @property
    def key(self) -> Any:
        """What distinguishes the type from others."""
        return self.target


@extending.register_model(Reference)
class _Address(extending.models.PrimitiveModel):
    def __init__(self, manager: Any, reference: Reference) -> None:
        target = manager.lookup(reference.target).get_value_type()
        super().__init__(manager, reference, target.as_pointer())


@extending.type_callable(refer_to)
def _type_reference(_context: Any) -> Any:
    return lambda named_tuple: Reference(named_tuple)  # noqa: PLW0108  # numba needs a function


@extending.lower_builtin(refer_to, types.BaseNamedTuple)
def _store_on_stack(_context: Any, builder: Any, _signature: Any, arguments: Any) -> Any:
    return cgutils.alloca_once_value(builder, arguments[0])


@extending.infer_getattr
class _FieldTypes(AttributeTemplate):
    key = Reference

    def generic_resolve(self, reference: Reference, name: str) -> Any:  # type: ignore[override]
        target = reference.target
        return dict(zip(target.fields, target.types, strict=True)).get(name)


@extending.lower_getattr_generic(Reference)
def _load_field(_context: Any, builder: Any, reference: Reference, address: Any, name: str) -> Any:
    index = reference.target.fields.index(name)
    return builder.load(cgutils.gep_inbounds(builder, address, 0, index))
