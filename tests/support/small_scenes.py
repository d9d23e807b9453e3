"""Settings of synthetic scenes that render at once: the default pool of textures takes seconds to make."""

from midway_hub.training.data.synthetic.settings import SHIFT_ONLY, TextureSettings

FEW_TILES = {"tiles": 4, "tile_size": 128}
SHIFTING = SHIFT_ONLY.model_copy(update={"textures": TextureSettings(**FEW_TILES)})
