"""Lists of the public images and clips for the bundled weights and for `nano`: identifiers, sources and licences."""

import csv
from pathlib import Path

FOLDER = Path(__file__).parent

_NIPS_2017 = "dongyp13/Translation-Invariant-Attacks{}/6555251ccae73d155e5cd58d6f92ff1fdfae5072/dataset/images"

# github.com redirects every request, which costs a connection. It is asked second, for files in Git LFS.
SOURCES = {
    "coco": (
        "http://images.cocodataset.org/train2017/{name}.jpg",
        "http://images.cocodataset.org/val2017/{name}.jpg",
    ),
    "open_images": (
        "https://open-images-dataset.s3.amazonaws.com/train/{name}.jpg",
        "https://open-images-dataset.s3.amazonaws.com/validation/{name}.jpg",
    ),
    "nips_2017": (  # a public copy of the development set of the NIPS 2017 adversarial competition
        "https://raw.githubusercontent.com/" + _NIPS_2017.format("") + "/{name}.png",
        "https://github.com/" + _NIPS_2017.format("/raw") + "/{name}.png",
    ),
    "github": ("https://raw.githubusercontent.com/{raw_path}", "https://github.com/{path}"),
}
"""URL templates by the `source` column, to be filled in from a row. The file is at one of them."""

Row = dict[str, str]


def list_manifests() -> list[str]:
    """Return the names of all manifests, sorted."""
    return sorted(path.stem for path in FOLDER.glob("*.tsv"))


def read_manifest(name: str) -> list[Row]:
    """Read a manifest.

    Args:
        name: One of `list_manifests()`.

    Returns:
        One row per file, with its `name`, `source`, `licence` and `fingerprint`. In three manifests, it also has its
        `path` at the source, its `width` and `height` in pixels, and these columns:

        - `clips`: the `start` of the excerpt, its length in `seconds`, and its `timeline`.
        - `streets`: its `fps`, and its `frames`: file names in the folder `path`, or START:STOP:STEP of that video.
        - `camvid`: the path of its `labels`.

    Raises:
        ValueError: There is no such manifest.
    """
    if name not in list_manifests():
        raise ValueError(f"unknown manifest {name!r}; choose from: {', '.join(list_manifests())}")
    with (FOLDER / f"{name}.tsv").open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file, delimiter="\t"))


def urls_of(row: Row) -> list[str]:
    """Return the URLs to try for a row of a manifest, in order."""
    raw_path = row.get("path", "").replace("/raw/", "/", 1)  # OWNER/REPOSITORY/COMMIT/FILE
    return [template.format(**row, raw_path=raw_path) for template in SOURCES[row["source"]]]
