"""The policies that decide on a device, with drift detection and the fallback."""
