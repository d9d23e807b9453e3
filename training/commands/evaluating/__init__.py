"""The commands of `evaluate`, one file per kind of task. Importing a file adds its commands to the group."""

from midway_hub.training.commands.evaluating import masks, motion, points, recognition  # noqa: F401
from midway_hub.training.commands.evaluating.group import app, writing  # noqa: F401
