"""The request path of device, edge and cloud, as state machines without sockets, threads or clocks.

    client --Submit--> device --Work--> edge --Work--> cloud
           <-Outcome--        <-Result--     <-Result--
                          \\--Observation--> the policy, or an episode's agent (replies Decided)

Each state machine takes events, which carry the time, and returns instructions.
runtime/node/process.py carries them out. To follow a request, start with device/request_flow.py.
"""
