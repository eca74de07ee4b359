"""Command line: `python -m drlctl.runtime.node --config FILE` runs one node."""

import sys

from drlctl.runtime.node.main import main

sys.exit(main())
