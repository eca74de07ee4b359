"""Transfer learning at one node of a job: frozen layers and distillation.

    frozen layers alone      a client needs the state of these layers
    with distillation        a client needs the whole base, which includes the frozen layers

Distillation runs at the clients. A teacher at the server would need every example, which federated training avoids. For 64x64 images the
examples would also be larger than the teacher.
"""

from __future__ import annotations

import numpy as np
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import FitJob, TransferSpec
from drlctl.runtime.models.learn.train import Teacher
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.transfer.layers import layer_names, lowest_layers, reuse_layers, state_tensors, state_vector
from drlctl.runtime.training.transfer.pretraining import make_base
from drlctl.runtime.training.transfer.received import ReceivedBase


class Transferred(ReceivedBase):
    """A network whose lowest layers come from a pretrained base. They are frozen, and `take_over` fills them.

    Raises InvalidModel for more layers than the network has, or a base whose layers differ.
    """

    def __init__(self, job: FitJob, transfer: TransferSpec, network: nn.Module) -> None:
        self._spec = transfer
        self._network = network
        frozen = [network.get_submodule(name) for name in lowest_layers(network, transfer.frozen)]
        self._base = make_base(job, transfer)
        if transfer.frozen + transfer.tuned:
            self._reuse(self._base, transfer.frozen + transfer.tuned)  # refuse a base that does not fit early
        for layer in frozen:
            layer.requires_grad_(False)
        if not flat.num_trainable(network):
            raise InvalidModel(f"{transfer.frozen} frozen layers leave nothing to train; the layers are {', '.join(layer_names(network))}")
        distil = transfer.distil
        self.teacher = Teacher(network=self._base, temperature=distil.temperature, share=distil.share) if distil is not None else None
        """The teacher of local steps, usable once the base has arrived."""
        self._received = [self._base] if distil is not None else frozen
        """The modules that a client gets from the server."""
        super().__init__(state_tensors(self._received))

    def begin_from(self, base: nn.Module) -> np.ndarray:
        """At the server: copy frozen and tuned layers from the base. Returns the part of the base that clients need, float32 [F]."""
        self._reuse(base, self._spec.frozen + self._spec.tuned)
        return state_vector([base] if self.teacher is not None else self._received)

    def take_over(self, vector: np.ndarray) -> None:
        """At a client: use the received base, float32 [F]. Raises InvalidTensor for another network's."""
        super().take_over(vector)
        if self.teacher is not None:
            self._reuse(self._base, self._spec.frozen)

    def _reuse(self, base: nn.Module, count: int) -> None:
        names = lowest_layers(self._network, count)
        if (theirs := lowest_layers(base, count)) != names:
            raise InvalidModel(f"expected a base whose lowest layers are {', '.join(names)}, got {', '.join(theirs)}")
        reuse_layers(base, self._network, names)
