"""Buffers: those that change are copied at every step, large ones that do not are left alone."""

import torch

from outrider.sdk.state.training_state import BufferCopies

LARGE = 600_000


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(LARGE)
        self.register_buffer("mask", torch.ones(LARGE))
        self.register_buffer("queue", torch.zeros(LARGE))
        self.register_buffer("hidden", torch.zeros(LARGE))

    def forward(self, step):
        self.norm(torch.randn(2, LARGE))
        self.queue[step] = step
        self.hidden.data[step] = step


def test_copies_follow_every_buffer_that_changes(monkeypatch):
    model = Model()
    names = ["mask", "queue", "hidden"]
    buffers = [(model, name) for name in names] + [(model.norm, "running_mean")]
    copies = BufferCopies(buffers)
    copied = []
    copy = torch._foreach_copy_
    monkeypatch.setattr(
        torch, "_foreach_copy_", lambda to, of: (copied.append(len(to)), copy(to, of))
    )
    for step in range(8):
        model(step)
        copies.update()
        for (module, name), kept in zip(buffers, copies.copies, strict=True):
            assert kept.equal(module._buffers[name]), (step, name)
    assert copied == [3] * 7, "the mask is not copied again"


def test_a_replaced_buffer_is_copied():
    model = Model()
    copies = BufferCopies([(model, "mask")])
    for _ in range(5):
        copies.update()
    model.mask = torch.zeros(LARGE)
    copies.update()
    assert copies.copies[0].equal(model.mask)


def test_a_buffer_that_begins_to_change_later_is_copied():
    model = Model()
    copies = BufferCopies([(model.norm, "running_mean"), (model, "queue")])
    for _ in range(8):
        copies.update()
    model(0)  # as when frozen batch statistics are trained again
    model.queue = torch.ones(3, requires_grad=True) * 2
    copies.update()
    assert copies.copies[0].equal(model.norm.running_mean)
    assert copies.copies[1].equal(model.queue) and not copies.copies[1].requires_grad
