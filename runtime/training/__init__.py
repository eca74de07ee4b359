"""Training jobs on the nodes.

    session.py        starts a job from outside, with the roles of role_assignment.py, and follows
                      it
    participant.py    on a node: starts the node's role (roles.py), which is a few coroutines that
                      compute nothing themselves
    common/loop.py    the loop over rounds, on the server; federated/rounds.py has one round
    common/calls.py   the remote call, which is repeated until it is answered, and runs once
    worker.py         the thread that runs the role's tasks, with the node's trainer (trainers.py),
                      as far as access.py allows

`federated`, `secure`, `split`, `central` and `gossip` each have their roles, tasks and trainers.
The other folders are their parts.

A trainer is the object in the training thread that holds a node's networks and data. In texts about
invitations and hosts, it is the user who starts the job. In shapes, P is the length of the flat
weights (common/flat.py), and F the number of frozen values.
"""
