"""Federated and hierarchical learning: clients train, and edges and the server aggregate their
updates.
"""
