"""A numba pipeline for helper functions, which only compiled code calls.

numba links each function with all its callees, optimises them, and generates machine code. So it
compiles the event loop once for each level of its call graph. This pipeline leaves all three steps
to the entry point. It overrides private methods, so only a tested numba uses it.
"""

from __future__ import annotations

from typing import Any

import numba
from numba.core.codegen import JITCodeLibrary
from numba.core.compiler import Compiler

TESTED_VERSION = (0, 68)


class HelperLibrary(JITCodeLibrary):
    """LLVM code that callers link, and that never runs by itself."""

    callees: list[Any]
    own_module: Any

    def finalize(self: Any) -> None:
        """Finish the function's own code, and only note its callees."""
        self.callees, self._linking_libraries = self._linking_libraries, []
        super().finalize()

    def _optimize_final_module(self: Any) -> None:
        self._finalized = True
        self.own_module = super()._get_module_for_linking()  # a copy
        for function in _list_defined(self._final_module):
            function.linkage = "available_externally"  # LLVM generates no code for these

    def _verify_declare_only_symbols(self) -> None:
        """The callees are still missing. The entry point checks that it has them all."""

    def _get_module_for_linking(self: Any) -> Any:
        """The function with all that it calls, for an entry point."""
        linked = self.own_module.clone()
        modules: dict[Any, Any] = {}
        self._collect_callees(modules)
        for module in modules.values():
            linked.link_in(module, preserve=True)

        # LLVM inlines an internal function that has only one caller, and simplifies other calls.
        own_names = {function.name for function in _list_defined(self.own_module)}
        for function in _list_defined(linked):
            if function.name not in own_names:
                function.linkage = "internal"
        return linked

    def _collect_callees(self, modules: dict[Any, Any]) -> None:
        """Add the module of each direct or indirect callee, by its library."""
        for library in self.callees:
            if not isinstance(library, HelperLibrary):
                modules[library] = library._get_module_for_linking()
            elif library not in modules:
                modules[library] = library.own_module
                library._collect_callees(modules)


def _list_defined(module: Any) -> list[Any]:
    return [function for function in module.functions if not function.is_declaration]


class HelperPipeline(Compiler):
    """numba's default pipeline, with a HelperLibrary."""

    def compile_extra(self: Any, func: Any) -> Any:
        """Compile a Python function."""
        if numba.version_info.short == TESTED_VERSION:
            self.state.library = HelperLibrary(self.state.targetctx.codegen(), func.__qualname__)
        return super().compile_extra(func)
