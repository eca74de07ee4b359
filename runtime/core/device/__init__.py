"""The state machine of a device, which takes its clients' requests to their responses."""
