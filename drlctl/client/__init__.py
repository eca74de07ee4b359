"""The client of a device, which prepares and sends requests, and reads their responses."""
