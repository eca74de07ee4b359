"""Starting a site, joining it, releasing to it and reading its status, and a node's process."""
