"""Transfer learning and distillation from a pretrained network, the base."""
