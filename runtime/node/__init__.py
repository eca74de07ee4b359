"""The process of a node: it runs the core's state machine with sockets, workers and features."""
