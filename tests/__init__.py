"""The tests of drlctl."""

import sys

# This must precede every import from tests.support, including those of conftest.py. Child processes
# import networks from there too, and should not pay for importing pytest.
if "pytest" in sys.modules:
    import pytest

    pytest.register_assert_rewrite("tests.support")
