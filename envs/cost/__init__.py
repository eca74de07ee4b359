"""The cost model, which predicts the latency, energy and cost of every decision in a state."""
