"""A detector for Frigate: a server for its ZeroMQ plugin, which passes frames to a device."""
