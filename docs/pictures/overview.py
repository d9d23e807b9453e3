"""Draws overview.gif beside this file: a part of the sample clip, beside the four outputs of the default model."""

from pathlib import Path

import torch
from PIL import Image

import midway_hub as mh
from midway_hub.inference.core.latent_drawing import draw_latent_grids
from midway_hub.media.drawing import strip

FRAMES = range(189, 198)
COLUMNS = slice(100, 440)
SIZE = 224  # short side of the frames from which the latents are inferred
MILLISECONDS = 160  # per frame, a quarter of the real speed

net = mh.MidwayNetwork.from_pretrained("midway_dinov2_v3")
with mh.open_video(mh.sample_clip()) as video:
    frames = video.get_frames(FRAMES)[:, :, COLUMNS].copy()
images = [*map(Image.fromarray, frames)]

features = mh.features(frames, model=net, size=336)
latents = torch.tensor(mh.motion(frames, model=net, size=SIZE))
latent_images = draw_latent_grids(images, latents, net.config.patch_size / SIZE)  # with one colour map for all frames
flow = mh.flow(frames, model=net)
classes = mh.segment(frames, model=net)

sheets = []
for index, latent_image in enumerate(latent_images):
    panels = {
        "video": images[index],
        "features": features.plot(index),
        "motion latents": latent_image,
        "optical flow": flow.plot(index, legend=False),
        "classes": classes.plot(index),
    }
    sheets.append(strip([*panels.items()], width=240))
sheets[0].save(Path(__file__).with_suffix(".gif"), append_images=sheets[1:], duration=MILLISECONDS, loop=0)
