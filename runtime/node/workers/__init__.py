"""The worker process of a node, its supervisor (start with supervisor.py), and the release loader."""
