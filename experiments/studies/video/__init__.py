"""A video application: it reports the cells of a fixed camera's picture with moving objects, and adapts its knobs.

    frames.py         frames from a folder             knobs.py     frame rate, resolution and region
    geometry.py       cells, regions and scaling       teaching.py  training of the networks
    pseudo_labels.py  labels by background subtraction measure.py   accuracy and cost of settings
    agreement.py      F1 score of a report             policy.py    choice of a setting
    strategies.py     the compared strategies          live.py      requests to running nodes
    occupancy.py      training of one network          report.py    the results

The partition of each network between the tiers is a decision of the running system.
"""
