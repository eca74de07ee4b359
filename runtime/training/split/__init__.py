"""Split learning: devices train the first stages of a network, and edges the others."""
