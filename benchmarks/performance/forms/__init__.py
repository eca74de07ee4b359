"""The bytes of exact requests through each interface."""
