"""A node's worker process, its supervisor (start with supervisor.py), and the release loader."""
