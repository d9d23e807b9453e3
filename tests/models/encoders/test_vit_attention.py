import pytest
import torch

from midway_hub import MidwayConfig
from midway_hub.models.encoders.vit import MidwayEncoder


@pytest.mark.parametrize("options", [{}, {"positions": "rope"}, {"num_registers": 2}])
def test_cls_attention_matches_full_maps(options):
    encoder = MidwayEncoder(MidwayConfig(embed_dim=16, num_heads=2, depth=2, dynamics=False, **options)).double()
    images = torch.randn(2, 3, 32, 48, dtype=torch.double)

    for layer, full in enumerate(encoder.trace(images, attentions=True).attentions):
        first_patch = 1 + options.get("num_registers", 0)
        expected = full[:, :, 0, first_patch:].unflatten(-1, (2, 3))
        torch.testing.assert_close(encoder.cls_attention(images, layer), expected, rtol=0, atol=1e-12)
