"""The queue in front of a node's worker: fair among tenants, with admission control and batches."""
