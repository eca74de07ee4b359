"""The training of the generalist, in random worlds."""
