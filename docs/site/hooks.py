"""Collect the site's pages from the repository, so that their links work both there and on the site."""

import re
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from midway_hub._utils.files.deletion import delete_tree

ROOT = Path(__file__).resolve().parents[2]
PAGES = (
    *("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "docs/*.md", "docs/pictures/*"),
    *("examples/README.md", "examples/*.ipynb"),
    *("model_cards/**/*.md", "benchmarks/*.md"),
)
REFERENCE = {
    "Tasks": (
        *(f"midway_hub.{name}" for name in ("flow", "segment", "track", "propagate", "segment_motion")),
        *(f"midway_hub.{name}" for name in ("features", "embed", "motion", "perturb")),
    ),
    "Actions": (
        *("midway_hub.classify", "midway_hub.embed_clip", "midway_hub.ClassificationResult"),
        "midway_hub.inference.actions.classifier.ClipClassifier",
    ),
    "Results": (
        *(f"midway_hub.{name}Result" for name in ("Flow", "Segmentation", "Track", "Feature", "Correspondence")),
        *("midway_hub.ArrayResult", "midway_hub.FrameOrigin"),
    ),
    "Trackers": ("midway_hub.ObjectTracker", "midway_hub.PointTracker", "midway_hub.Prompt"),
    "Fitting a segmentation head": ("midway_hub.segmentation.fit_examples",),
    "The network": ("midway_hub.MidwayNetwork", "midway_hub.MidwayConfig", "midway_hub.MidwayBackbone"),
    "Network outputs": tuple(
        f"midway_hub.{name}" for name in ("Features", "Motion", "ClipOutput", "FlowOutput", "SegmentationOutput")
    ),
    "Frames and videos": (
        *("midway_hub.MidwayImageProcessor", "midway_hub.open_video", "midway_hub.media.video.FrameReader"),
        *("midway_hub.MotionStream", "midway_hub.sample_clip"),
    ),
    "Checkpoints": (
        *("midway_hub.models.pretrained.MidwayPreTrainedModel", "midway_hub.models.storage.load_report.LoadReport"),
        *("midway_hub.list_models", "midway_hub.load_encoder"),
        *(f"midway_hub.registry.{name}" for name in ("RegistryEntry", "compose", "register_checkpoint")),
        *("midway_hub.checkpoints.resolve", "midway_hub.checkpoints.push_folder"),
    ),
    "Files": (
        *(f"midway_hub.load_{name}" for name in ("features", "motion", "result")),
        "midway_hub.inference.read_metadata",
        *(f"midway_hub.media.flow.{name}" for name in ("read_flow", "write_flow", "flow_picture")),
    ),
    "Analysis": (
        "midway_hub.analysis.perturbation.perturbation_heatmaps",
        "midway_hub.analysis.coarse_flow.coarse_flow",
    ),
    "Heads": (
        "midway_hub.models.heads.base.register_head",
        *(f"midway_hub.models.heads.flow.{name}" for name in ("BaseFlowConfig", "FlowHead", "FlowSequence")),
    ),
    "Export": ("midway_hub.export.runtime.load", "midway_hub.export.writing.export_part"),
    "Training": (
        *(f"midway_hub.training.methods.{name}" for name in ("HubMethod", "MidwayStep", "register", "register_loss")),
        *(f"midway_hub.training.data.needs.{name}" for name in ("Needs", "Frames", "Crops", "Views")),
    ),
}
"""The pages of the API reference, and the objects that each documents."""


def on_config(config: Any) -> Any:
    """Copy the pages to a temporary folder, and add the API reference to the navigation."""
    config.docs_dir = tempfile.mkdtemp(prefix="site-")
    gathered = [path for pattern in PAGES for path in sorted(ROOT.glob(pattern))]
    for path in gathered:
        target = Path(config.docs_dir, _site_path(path))
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".md":
            target.write_text(_for_site(path, gathered, config.extra["repository"]), encoding="utf-8")
        elif path.suffix == ".ipynb":  # mkdocs does not rewrite links in notebooks
            text = re.sub(r"(\]\((?!\w+:)[^)#\s]+)\.(?:md|ipynb)\b", r"\1.html", path.read_text(encoding="utf-8"))
            target.write_text(text, encoding="utf-8")
        else:
            shutil.copyfile(path, target)
    for name in ("iframe-worker.js", "wide.css"):
        shutil.copy(Path(__file__).with_name(name), config.docs_dir)
    pages = [{"Overview": "docs/api.md"}]
    for title, names in REFERENCE.items():
        place = f"reference/{title.lower().replace(' ', '_')}.md"
        Path(config.docs_dir, place).parent.mkdir(exist_ok=True)
        Path(config.docs_dir, place).write_text(f"# {title}\n" + "".join(f"\n::: {name}\n" for name in names))
        pages.append({title: place})
    config.nav = [{"Reference": pages} if "Reference" in entry else entry for entry in config.nav]
    return config


def on_post_build(config: Any) -> None:
    """Delete the temporary folder."""
    delete_tree(Path(config.docs_dir), own_root=Path(config.docs_dir))


def _site_path(path: Path) -> str:
    """Return a file's path on the site, which is that in the repository except for the README."""
    place = path.relative_to(ROOT).as_posix()
    return "index.md" if place == "README.md" else place


def _for_site(page: Path, gathered: Sequence[Path], repository: str) -> str:
    """Return a page's text for the site.

    Links to files that are not pages point to the repository; broken links are left for mkdocs to report. The `run`
    marker of code blocks, which only the tests read, is removed.
    """

    def relink(found: re.Match[str]) -> str:
        target = (page.parent / found["file"]).resolve()
        if target in gathered:
            return found[0].replace("README.md", "index.md") if target == ROOT / "README.md" else found[0]
        if not target.exists():
            return found[0]
        return f"]({repository}/blob/main/{target.relative_to(ROOT).as_posix()}{found['part'] or ''})"

    text = re.sub(r"^(```\w+) run$", r"\1", page.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return re.sub(r"\]\((?!\w+:|#)(?P<file>[^)#\s]+)(?P<part>#[^)]*)?\)", relink, text)
