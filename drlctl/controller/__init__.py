"""The controller of `drlctl serve`.  A question goes from `daemon.py` through `supervisor.py` to `decisions.py`."""
