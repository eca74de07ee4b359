"""The other nodes: the connections to them, their table, and the choice among them."""
