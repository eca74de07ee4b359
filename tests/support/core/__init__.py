"""The core's state machines in virtual time."""
