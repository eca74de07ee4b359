"""The entry of an editable installation, which replaces itself with the real package.

With the repository's root on `sys.path`, folders such as agents/ and tests/ would hide a user's
own.
"""

import importlib.util
import sys
from pathlib import Path

spec = importlib.util.spec_from_file_location(
    __name__, Path(__file__).parents[3] / "drlctl" / "__init__.py"
)
sys.modules[__name__] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules[__name__])
