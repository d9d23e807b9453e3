"""Centring of the teacher's outputs."""

import torch

from midway_hub.training.methods.teachers import Centre


def test_centre_updates_from_accumulated_mean():
    whole, parts = Centre(3, 0.9), Centre(3, 0.9)
    answers = torch.randn(8, 3)
    whole.gather(answers)
    for part in answers.split([2, 6]):
        parts.gather(part)
    for centre in (whole, parts):
        centre.move()
        torch.testing.assert_close(centre.value, 0.1 * answers.mean(0))
        before = centre.value.clone()
        centre.move()
        assert torch.equal(centre.value, before)
    parts.gather(answers)
    parts.forget()
    parts.move()
    torch.testing.assert_close(parts.value, whole.value)
