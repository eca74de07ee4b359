"""Training of policies by PPO or DQN of stable-baselines3. `train.py` is the entry."""
