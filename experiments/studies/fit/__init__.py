"""The study of training jobs: each architecture and each training technique, all else equal."""
