"""A numba pipeline for helper functions, which only compiled code calls.

numba optimises each function with all its callees, and generates machine code for it. So it
compiles the event loop once for each level of its call graph. This pipeline leaves both steps to
the entry point. It overrides a private method, so only a tested numba uses it.
"""

from __future__ import annotations

from typing import Any

import numba
from numba.core.codegen import JITCodeLibrary
from numba.core.compiler import Compiler

TESTED_VERSION = (0, 68)


class HelperLibrary(JITCodeLibrary):
    """LLVM code that callers link, and that never runs by itself."""

    def _optimize_final_module(self: Any) -> None:
        self._finalized = True
        self._get_module_for_linking()  # keeps a copy for the callers
        for function in self._final_module.functions:
            if not function.is_declaration:
                function.linkage = "available_externally"  # LLVM generates no code for these


class HelperPipeline(Compiler):
    """numba's default pipeline, with a HelperLibrary."""

    def compile_extra(self: Any, func: Any) -> Any:
        """Compile a Python function."""
        if numba.version_info.short == TESTED_VERSION:
            self.state.library = HelperLibrary(self.state.targetctx.codegen(), func.__qualname__)  # type: ignore[no-untyped-call]
        return super().compile_extra(func)  # type: ignore[no-untyped-call]
