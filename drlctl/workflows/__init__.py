"""The work of each command, as functions: build and profile models, run training jobs, evaluate
policies.
"""
