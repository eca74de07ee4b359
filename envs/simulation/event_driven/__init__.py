"""The event-driven simulator, which runs the nodes' state machines (runtime/core) in virtual time.

    state machine --instruction--> simulated node --event after the profiled time--> state machine

So queues, tenants, batches, caches and telemetry are the same code as on live nodes. Only the
results of instructions are simulated. Durations and predictions come from the profile, and link
delays from the emulation of live nodes.
"""
