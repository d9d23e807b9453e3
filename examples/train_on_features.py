"""Train a small classifier of actions on stored motion latents, score it, and run it on a new video.

    midway-hub features labels.csv --motion --keep cls --sample-fps 10 -o features
    python examples/train_on_features.py

The table `labels.csv` has the columns path, label and split. The new video is `clip.mp4`.
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, RandomSampler

import midway_hub as mh


def speeds(latents: Tensor) -> Tensor:
    """The fastest sideways, downward and upward motion in each of the grid's 16 rows: (B, P, 256, 4) to (B, P, 48)."""
    shifts = latents[..., :2].float()  # the first two values of a cell are its displacement
    x, y = (shifts - shifts.median(2, keepdim=True).values).unbind(-1)  # without the camera's shift
    cells = torch.stack([x.abs(), y.relu(), (-y).relu()], -1).unflatten(2, (16, 16))
    return cells.amax(3).flatten(2)


class Classifier(nn.Module):
    """A linear layer on the average speeds of a window or a video."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.head = nn.Sequential(nn.BatchNorm1d(48), nn.Dropout(0.3), nn.Linear(48, classes))

    def forward(self, latents: Tensor, mask: Tensor) -> Tensor:
        pairs = mask[:, 1:, None]  # a latent is real if its second frame is
        average = (speeds(latents) * pairs).sum(1) / pairs.sum(1).clamp(min=1)
        return self.head(average.sqrt())


train = mh.FeatureDataset("features", length=16, table="labels.csv", split="train", drop_last=False)
test = mh.FeatureDataset("features", table="labels.csv", split="test")  # whole videos

torch.manual_seed(0)
model = Classifier(len(train.classes))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, weight_decay=0.1)
sampler = RandomSampler(train, num_samples=300 * 32)  # 300 steps
for batch in DataLoader(train, batch_size=32, sampler=sampler, collate_fn=train.collate):
    optimizer.zero_grad()
    F.cross_entropy(model(batch["latents"], batch["mask"]), batch["label"]).backward()
    optimizer.step()

model.eval().requires_grad_(False)
batches = DataLoader(test, batch_size=32, collate_fn=test.collate)
correct = torch.cat([model(batch["latents"], batch["mask"]).argmax(1) == batch["label"] for batch in batches])
print(f"accuracy on {len(test)} other videos: {correct.float().mean():.0%}")

train.extractor.save("extractor.json")  # hand this on with the model's weights

extractor = mh.FeatureExtractor.load("extractor.json")  # which needs neither the features nor the table
new = extractor.collate([extractor("clip.mp4")])
print("clip.mp4:", extractor.classes[model(new["latents"], new["mask"]).argmax()])
