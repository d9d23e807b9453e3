"""Gathers the site's pages from where they live in the repository, so that links between them hold in both places."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
PAGES = (
    *("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "docs/*.md", "docs/pictures/*"),
    *("examples/README.md", "examples/*.ipynb"),
    *("model_cards/*.md", "benchmarks/results/machines/*.md"),
)
REFERENCE = {
    "The network": ("midway_hub.MidwayNetwork", "midway_hub.MidwayConfig", "midway_hub.MidwayBackbone"),
    "What it returns": tuple(
        f"midway_hub.{name}" for name in ("Features", "Motion", "ClipOutput", "FlowOutput", "SegmentationOutput")
    ),
    "Frames and videos": (
        *("midway_hub.MidwayImageProcessor", "midway_hub.open_video", "midway_hub.media.video.FrameReader"),
        *("midway_hub.MotionStream", "midway_hub.samples.sample_clip"),
    ),
    "Checkpoints": (
        *("midway_hub.models.pretrained.MidwayPreTrainedModel", "midway_hub.models.pretrained.LoadReport"),
        *("midway_hub.list_models", "midway_hub.load_encoder", "midway_hub.registry"),
    ),
    "Features of many videos": ("midway_hub.apply", "midway_hub.load_features", "midway_hub.load_motion"),
    "Seeing motion": (
        *("midway_hub.analysis.perturbation", "midway_hub.analysis.tracking"),
        "midway_hub.analysis.propagation",
    ),
    "Heads": ("midway_hub.models.heads.base", "midway_hub.models.heads.flow", "midway_hub.models.frames"),
    "Exported parts": ("midway_hub.export.runtime", "midway_hub.export.writing"),
    "Training": ("midway_hub.training.methods.base", "midway_hub.training.data.needs"),
}
"""Pages of the reference, and whose docstrings are on them."""


def on_config(config: Any) -> Any:
    """Gather the pages in a folder of their own, and list the reference in the navigation."""
    config.docs_dir = tempfile.mkdtemp(prefix="site-")
    gathered = [path for pattern in PAGES for path in sorted(ROOT.glob(pattern))]
    for path in gathered:
        target = Path(config.docs_dir, _place(path))
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".md":
            target.write_text(_leading(path, gathered, config.extra["repository"]), encoding="utf-8")
        elif path.suffix == ".ipynb":  # whose links mkdocs leaves as they are
            text = re.sub(r"(\]\((?!\w+:)[^)#\s]+)\.(?:md|ipynb)\b", r"\1.html", path.read_text(encoding="utf-8"))
            target.write_text(text, encoding="utf-8")
        else:
            shutil.copyfile(path, target)
    for name in ("iframe-worker.js", "wide.css"):
        shutil.copy(Path(__file__).with_name(name), config.docs_dir)
    pages = []
    for title, names in REFERENCE.items():
        place = f"reference/{title.lower().replace(' ', '_')}.md"
        Path(config.docs_dir, place).parent.mkdir(exist_ok=True)
        Path(config.docs_dir, place).write_text(f"# {title}\n" + "".join(f"\n::: {name}\n" for name in names))
        pages.append({title: place})
    config.nav = [{"Reference": pages} if "Reference" in entry else entry for entry in config.nav]
    return config


def on_post_build(config: Any) -> None:
    """Take the folder away."""
    shutil.rmtree(config.docs_dir)


def _place(path: Path) -> str:
    """Where a file of the repository lies on the site: at the same place, but for the first page."""
    place = path.relative_to(ROOT).as_posix()
    return "index.md" if place == "README.md" else place


def _leading(page: Path, gathered: Sequence[Path], repository: str) -> str:
    """Return a page's text for the site.

    Links to files that are on no page lead to the repository; broken ones stay as they are. What tests read behind the
    language of code is left out.
    """

    def lead(found: re.Match[str]) -> str:
        target = (page.parent / found["file"]).resolve()
        if target in gathered:
            return found[0].replace("README.md", "index.md") if target == ROOT / "README.md" else found[0]
        if not target.exists():
            return found[0]
        return f"]({repository}/blob/main/{target.relative_to(ROOT).as_posix()}{found['part'] or ''})"

    text = re.sub(r"^(```\w+) (run|notest)$", r"\1", page.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return re.sub(r"\]\((?!\w+:|#)(?P<file>[^)#\s]+)(?P<part>#[^)]*)?\)", lead, text)
