"""The state machine of a device, which gets each request of its clients decided and answers it."""
