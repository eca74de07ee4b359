"""Health checks, metrics and traces of nodes and the controller."""
