"""Health checks, metrics and traces of nodes and controller, and the HTTP server for them."""
