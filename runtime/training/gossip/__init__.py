"""Training without a server: peers gossip, or each trains alone (`local`)."""
