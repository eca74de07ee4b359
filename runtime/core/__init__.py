"""The parts of a node as pure state machines, without sockets, threads or clocks.

    client --Submit--> device --Work--> edge --Work--> cloud
           <-Outcome--        <-Result--     <-Result--
                          \\--Observation--> policy, or the client of an episode, which answers Decided

Each takes events, which carry the time, and returns instructions. runtime/node/process.py performs the instructions.
"""
