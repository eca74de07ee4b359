"""Centralised training: clients upload their examples to the server."""
