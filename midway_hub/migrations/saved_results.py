"""The headers of the .npz files of results from earlier releases, and of converted pickles, which have none."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np


def upgrade_result_header(header: Mapping[str, Any], arrays: Mapping[str, np.ndarray]) -> dict[str, Any]:
    """Add the entries that a header lacks, as far as its others and the arrays imply them."""
    implied: dict[str, Any] = {"model": str(arrays.get("model", ""))}
    if images := header.get("images"):
        implied |= {"files": images, "stems": [name and Path(name).stem for name in images]}

    if "labels" in arrays:
        names = arrays["names"].tolist()
        implied["ids"] = [*range(1, len(names))] if names[:2] == ["background", "object 1"] else None
        implied["ids"] = [] if names == ["background", "moving"] else implied["ids"]
        implied["other"] = len(names) - 1 if names[-1] == "other" else None
        implied["palette"] = arrays["palette"].tolist() if "palette" in arrays else None
    elif "features" in arrays:
        implied |= {"fit": ("resize", arrays["features"].shape[-2:]), "patch_size": 1}
    return {**implied, **header}
