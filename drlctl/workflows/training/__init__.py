"""Train offloading policies, for a scenario or for a site."""
