"""The methods that Midway is compared with, one per file. Importing a method here registers it."""

from midway_hub.training.methods.baselines.cmp import Cmp
from midway_hub.training.methods.baselines.croco import Croco
from midway_hub.training.methods.baselines.densecl import Densecl
from midway_hub.training.methods.baselines.dora import Dora
from midway_hub.training.methods.baselines.dynamo import Dynamo, DynamoWindow
from midway_hub.training.methods.baselines.flowe import Flowe
from midway_hub.training.methods.baselines.poodle import Poodle
from midway_hub.training.methods.baselines.tcore import Tcore
from midway_hub.training.methods.baselines.tdv import Tdv

__all__ = ["Cmp", "Croco", "Densecl", "Dora", "Dynamo", "DynamoWindow", "Flowe", "Poodle", "Tcore", "Tdv"]
