"""The scorecard: results of fixed simulated episodes, which pin the behaviour of drlctl."""
