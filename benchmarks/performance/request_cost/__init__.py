"""The CPU time of a request, beside an earlier version, HAProxy and KServe."""
