"""Federated training on live sites."""
