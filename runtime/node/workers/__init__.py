"""The threads of a node's process, which perform the instructions that take time."""
