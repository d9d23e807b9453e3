"""Train a small temporal model on stored features and motion latents, and score it on other videos.

    midway-hub features clips/ --motion --keep cls --sample-fps 10 -o features
    python examples/train_on_features.py

The folder `clips` has the videos as train/CLASS/NAME.mp4 and test/CLASS/NAME.mp4.
"""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, RandomSampler

import midway_hub as mh

train = mh.FeatureDataset("features/train", length=8)
test = mh.FeatureDataset("features/test")  # whole videos
classes = sorted({source.split("/")[0] for source in train.sources})


def labels(batch: dict) -> torch.Tensor:
    return torch.tensor([classes.index(source.split("/")[0]) for source in batch["source"]])


class Classifier(nn.Module):
    """A GRU over what changes from each frame to the next: the CLS token, and motion anywhere in the frame."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.appearance = nn.Sequential(nn.Dropout(0.5), nn.Linear(384, width))
        self.motion = nn.Sequential(nn.BatchNorm2d(4), nn.Conv2d(4, width, kernel_size=3), nn.ReLU())
        self.gru = nn.GRU(width, width, batch_first=True)
        self.head = nn.Linear(width, len(classes))

    def forward(self, batch: dict) -> torch.Tensor:
        latents = batch["latents"]  # (B, T-1, 256, 4), on a 16×16 grid
        maps = latents.flatten(0, 1).mT.unflatten(2, (16, 16))
        motion = self.motion(maps).amax((2, 3)).unflatten(0, latents.shape[:2])
        steps = self.appearance(batch["cls"].diff(dim=1)) + motion
        return self.head(self.gru(steps)[0].mean(1))


torch.manual_seed(0)
model = Classifier()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, weight_decay=0.1)
sampler = RandomSampler(train, num_samples=300 * 32)  # 300 steps
for batch in DataLoader(train, batch_size=32, sampler=sampler):
    optimizer.zero_grad()
    F.cross_entropy(model(batch), labels(batch)).backward()
    optimizer.step()

with torch.no_grad():
    correct = sum((model.eval()(batch).argmax(1) == labels(batch)).item() for batch in DataLoader(test))
print(f"accuracy on {len(test)} other videos: {correct / len(test):.0%}")
