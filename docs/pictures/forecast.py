"""Draws forecast.jpg beside this file: classes that a rollout predicts from one frame, below the true frames."""

from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
import torch

import midway_hub as mh

FRAMES = [31, 34, 37, 40, 43]
SHOWN_STEPS = (0, 2, 4)

torch.set_grad_enabled(False)
net = mh.MidwayNetwork.from_pretrained("midway_dinov2_v3")
processor = net.image_processor.with_short_side(224)
with mh.open_video(mh.sample_clip()) as video:
    clip = processor(clips=video.get_frames(FRAMES))["pixel_values"]
frames = processor.normalisation.undo(clip[0]).clamp(0, 1).movedim(1, -1).numpy()

truth = net.segment(clip[0])
forecast = net.segment(net.rollout(clip[:, 0], net(clip).motion)).labels[0]
palette = np.array(truth.palette) / 255
rows = {
    "true frames": frames,
    "their classes": palette[truth.labels],
    "forecast": palette[torch.cat([truth.labels[:1], forecast])],
}

figure, axes = plt.subplots(len(rows), len(SHOWN_STEPS), figsize=(11, 5.3), layout="constrained")
for row, (name, images) in zip(axes, rows.items(), strict=True):
    row[0].set_ylabel(name)
    for axis, step in zip(row, SHOWN_STEPS, strict=True):
        axis.imshow(images[step])
        axis.set(xticks=[], yticks=[])
for axis, step in zip(axes[0], SHOWN_STEPS, strict=True):
    axis.set_title(f"after {step} steps" if step else "first frame")
shares = np.bincount(truth.labels.flatten(), minlength=len(palette)) / truth.labels.numel()
handles = [
    plt.Rectangle((0, 0), 1, 1, color=palette[each], label=truth.classes[each])
    for each in np.flatnonzero(shares > 0.01)
]
figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), frameon=False)
figure.savefig(Path(__file__).with_suffix(".jpg"), dpi=100, pil_kwargs={"quality": 82})
