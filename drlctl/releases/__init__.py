"""The path of a release: its checks, its publication, and its canary."""
