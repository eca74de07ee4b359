"""Output, exit codes and shell completion, shared by all commands."""
