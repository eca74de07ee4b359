"""The speed of drlctl itself: the time of a request, a decision and a simulated step."""
