"""The work behind `drlctl init`, `join` and `token`."""
