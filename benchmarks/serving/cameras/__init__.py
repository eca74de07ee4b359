"""Cameras that share a link or a server, live and simulated."""
