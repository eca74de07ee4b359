"""Real processes, sockets and clients."""
