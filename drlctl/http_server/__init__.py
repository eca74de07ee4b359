"""The HTTP/1.1 server of nodes and the controller, with TLS and limits on each client."""
