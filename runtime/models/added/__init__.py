"""A user's trained network: its files, preprocessing and outputs, and its comparison with what the nodes run."""
