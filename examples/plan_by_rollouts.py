"""Choose a sequence of actions by imagining where each candidate leads.

    python examples/plan_by_rollouts.py

The agent is a camera that pans over a frame of the sample clip, and an action is its step in pixels. For a robot, put
in your own frames and logged actions.
"""

import itertools

import torch
import torch.nn.functional as F

import midway_hub as mh

SIDE = 168  # pixels of a view
LONGEST_STEP = 12  # pixels
STEPS = 3

torch.manual_seed(0)
torch.set_grad_enabled(False)
net = mh.MidwayNetwork.from_pretrained("midway_dinov2_v3")
with mh.open_video(mh.sample_clip()) as video:
    scene = net.image_processor(video.get_frames([30]))["pixel_values"]


def view(x: int, y: int) -> torch.Tensor:
    return scene[..., y : y + SIDE, x : x + SIDE]


# Record random actions with the latents that they cause, and fit a ridge regression from one to the other.
actions = torch.randint(-LONGEST_STEP, LONGEST_STEP + 1, (12, 2))
first = net.encode_frame(view(80, 50))
latents = torch.cat([net.infer_motion(first, view(80 + x, 50 + y)).latents[-1] for x, y in actions.tolist()])
inputs = F.pad(actions / LONGEST_STEP, (0, 1), value=1)
weights = torch.linalg.solve(inputs.T @ inputs + 0.01 * torch.eye(3), inputs.T @ latents.flatten(1))

# Elsewhere in the scene, roll out nine candidate sequences from one frame.
start, goal = view(330, 50), view(330 + STEPS * LONGEST_STEP, 50 - STEPS * LONGEST_STEP)
directions = torch.tensor([*itertools.product((-1.0, 0.0, 1.0), repeat=2)])
candidates = directions[:, None].expand(-1, STEPS, -1)  # (9, STEPS, 2)
future = net.rollout(start, F.pad(candidates, (0, 1), value=1) @ weights)

# Take the one that ends nearest to the goal.
similarity = F.cosine_similarity(future.last[:, -1], net.encode(goal).last).mean((1, 2))
print("steps to the goal:", (LONGEST_STEP * candidates[similarity.argmax()]).int().tolist())
