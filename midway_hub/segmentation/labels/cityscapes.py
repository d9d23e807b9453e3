"""The 19 classes that Cityscapes is evaluated on (Cordts et al., 2016)."""

from midway_hub.segmentation.labels.class_files import IGNORED, ClassFile, LabelClass

LAST_LABEL_ID = 33

CLASSES = (
    LabelClass(7, "road", (128, 64, 128)),
    LabelClass(8, "sidewalk", (244, 35, 232)),
    LabelClass(11, "building", (70, 70, 70)),
    LabelClass(12, "wall", (102, 102, 156)),
    LabelClass(13, "fence", (190, 153, 153)),
    LabelClass(17, "pole", (153, 153, 153)),
    LabelClass(19, "traffic light", (250, 170, 30)),
    LabelClass(20, "traffic sign", (220, 220, 0)),
    LabelClass(21, "vegetation", (107, 142, 35)),
    LabelClass(22, "terrain", (152, 251, 152)),
    LabelClass(23, "sky", (70, 130, 180)),
    LabelClass(24, "person", (220, 20, 60)),
    LabelClass(25, "rider", (255, 0, 0)),
    LabelClass(26, "car", (0, 0, 142)),
    LabelClass(27, "truck", (0, 0, 70)),
    LabelClass(28, "bus", (0, 60, 100)),
    LabelClass(31, "train", (0, 80, 100)),
    LabelClass(32, "motorcycle", (0, 0, 230)),
    LabelClass(33, "bicycle", (119, 11, 32)),
)
"""In the order of their train ids. The values are the label ids."""


def cityscapes_classes(mask_name: str) -> ClassFile | None:
    """Return the classes of a mask that is named as in Cityscapes, and None for any other."""
    if mask_name.endswith("_labelTrainIds.png"):
        classes = [LabelClass(train_id, each.name, each.colour) for train_id, each in enumerate(CLASSES)]
        return ClassFile(source="Cityscapes' train ids", classes=tuple(classes))
    if mask_name.endswith("_labelIds.png"):
        void = sorted(set(range(LAST_LABEL_ID + 1)) - {each.value for each in CLASSES})
        classes = [*CLASSES, *(LabelClass(value, IGNORED) for value in void)]
        return ClassFile(source="Cityscapes' label ids", classes=tuple(classes))
    return None
