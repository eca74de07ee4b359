"""Build, add, list and show models."""
