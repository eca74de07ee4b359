"""Starting a site, joining it, releasing to it and reading its status; also the process of a node."""
