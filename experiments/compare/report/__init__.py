"""The summary of a comparison of policies, and its tables, figures and conclusions."""
