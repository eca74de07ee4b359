"""The compiled simulator: an event loop for devices, their edges and a cloud, which numba compiles.

It runs N environments in turn.

    simulator.py --> episode_batch.py --> loop.py
    loop.py --> device.py --> dispatcher.py --> pipeline.py --> hops.py, workers.py --> state.py
            --> servers.py ------------------->

From loop.py on, the code is plain Python on the records of state.py, and only compiler.py imports
numba. TCP, heat, link estimates, heartbeats and the rules of latency.py, reserve.py and
device/late_throttle.py in runtime/core are the functions of the event-driven simulator itself. The
rest follows runtime/node, without caches, tenants, batches, circuit breakers and audits.
"""
