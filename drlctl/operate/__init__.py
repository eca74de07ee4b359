"""The work of an operator: start a site, join it, release to it and see its status.  It also has the process of a node."""
