"""Generated outages of a camera that may degrade, with drlctl and with hand-written fallbacks."""
