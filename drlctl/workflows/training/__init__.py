"""Train offloading policies, search their settings, and adapt them to a running system."""
