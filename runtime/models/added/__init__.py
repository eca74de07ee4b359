"""A user's trained network: its files, its preprocessing, and the meaning of its outputs."""
