"""Federated and hierarchical learning, in which edges and a server aggregate clients' updates."""
