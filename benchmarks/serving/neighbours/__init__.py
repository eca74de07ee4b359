"""Cameras that lend each other their spare capacity, against the same cameras alone."""
