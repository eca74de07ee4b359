"""Offloading policies: heuristics, and networks trained by PPO or DQN.

A policy maps an observation to a decision (`policy.py`); `heuristics/greedy.py` is a short example.  To train, save and load one:

    scenario, profile = drlctl.envs.make.resolve("congested", None)
    result = drlctl.agents.training.train(scenario, profile, out_dir=Path("runs/mine"))    # writes runs/mine/bundle
    bundle = drlctl.agents.learned.bundle.load_bundle(result.bundle_path)
    decision = drlctl.agents.learned.policy.BundlePolicy(bundle).decide(observation)
"""
