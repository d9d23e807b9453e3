"""Work on whole checkpoints: resolving, verifying, prefetching, uploading and publishing them."""

from midway_hub.models.storage.cards import write_model_card
from midway_hub.models.storage.resolving import resolve, resolve_heads
from midway_hub.models.storage.upload import push_folder, push_to_hub

__all__ = ["push_folder", "push_to_hub", "resolve", "resolve_heads", "write_model_card"]
