"""Reading folders of labelled images, as annotation tools and painting programs export them."""

from midway_hub.segmentation.labels.folder import open_label_folder
from midway_hub.segmentation.labels.samples import LabelFolder

__all__ = ["LabelFolder", "open_label_folder"]
