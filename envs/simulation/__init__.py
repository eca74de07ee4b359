"""The simulators: a fast compiled one, and an event-driven one that runs the nodes' own code."""
