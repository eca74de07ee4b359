"""Random messages and faults for the state machines."""
