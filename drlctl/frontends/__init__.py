"""The ways in which other programs reach a device: HTTP, Frigate and video.

Each is an adapter over the client.
"""
