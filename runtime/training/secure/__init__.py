"""Federated learning with secure aggregation. `masking` has the cryptography."""
