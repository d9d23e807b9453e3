"""Groups of options that the evaluation commands share: data, device and precision, results."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from midway_hub._utils import console
from midway_hub.cli.options import Device, Dtype, load_network, size_of
from midway_hub.training.commands._common import Json, Options, parsed_options

if TYPE_CHECKING:
    from midway_hub import MidwayNetwork
    from midway_hub.training.data.flow.files import FlowDataset
    from midway_hub.training.data.segmentation.datasets import SegmentationDataset
    from midway_hub.training.data.synthetic import WorldSettings
    from midway_hub.training.evaluation import loop
    from midway_hub.training.evaluation.tapvid_data import WorldVideos

WORLD = "world"
WORLDS_HELP = "world (synthetic scenes), or world:RECIPE for the scenes of a recipe or of a run's config.yaml."


Models = Annotated[
    list[str] | None,
    typer.Option("--model", "-m", help="Checkpoint: name, Hub repo, folder or file. Repeat to compare several."),
]
Worlds = Annotated[int, typer.Option("--scenes", help="Number of held-out synthetic scenes, with --dataset world.")]


@dataclass(frozen=True)
class Scenes:
    """Synthetic scenes."""

    worlds: Worlds = 64
    world_size: Annotated[
        str | None,
        typer.Option(
            "--scene-size",
            help="Size of synthetic frames as HEIGHTxWIDTH. Default: the recipe's, or 128x128.",
        ),
    ] = None
    options: Options = None

    def scenes(self, name: str) -> tuple[WorldSettings, range]:
        """Return settings and seeds of `world`, or of `world:RECIPE`."""
        from midway_hub.training.data.synthetic import WorldSettings, held_out_seeds
        from midway_hub.training.recipes.configuration import parse_settings

        recipe, chosen = name.partition(":")[2], list(self.options or ())
        if self.world_size is not None:
            height, width = size_of(self.world_size, "--scene-size must be HEIGHTxWIDTH in pixels, such as 64x64")
            chosen.append(f"size=[{height},{width}]")
        over = _world_of(recipe) if recipe else {}
        return parse_settings(WorldSettings, chosen, over=over), held_out_seeds(self.worlds)


@dataclass(frozen=True)
class Data(Scenes):
    """A dataset in files, or synthetic scenes."""

    root: Annotated[
        Path | None,
        typer.Option(help="Folder of the unpacked dataset, or its file. Not needed for synthetic scenes."),
    ] = None

    def flow(self, name: str) -> FlowDataset:
        """Open frame pairs with ground-truth flow."""
        from midway_hub.training.data.flow import PhotographedFlow, WorldFlow, build_flow_dataset
        from midway_hub.training.data.flow.conventions import check_flow_convention

        if name == PhotographedFlow.name:
            if self.root is not None or self.options:
                raise ValueError(f"{name} comes with scikit-image; remove --root and --set")
            return PhotographedFlow()
        if is_world(name):
            return WorldFlow(*self.scenes(name))
        dataset = build_flow_dataset(name, self.needed_root(name), **parsed_options(self.options))
        check_flow_convention(dataset)
        return dataset

    def labelled(self, name: str, out: Path | None) -> SegmentationDataset:
        """Open images with a class per pixel, for an evaluation into the folder `out`."""
        from midway_hub.training.data.segmentation.datasets import (
            FolderLayout,
            WorldSegmentation,
            build_segmentation_dataset,
        )
        from midway_hub.training.data.segmentation.folder_options import folder_options
        from midway_hub.training.migrations import ignored_class_file

        if is_world(name):
            return WorldSegmentation(*self.scenes(name))
        root = self.needed_root(name)
        options = parsed_options(self.options, FolderLayout)
        if not ignored_class_file(out, options):
            options = folder_options(name, root, options)
        return build_segmentation_dataset(name, root, **options)

    def needed_root(self, name: str, *, takes_options: bool = True) -> Path:
        """Return the folder of a dataset in files."""
        if self.options and not takes_options:
            raise ValueError(f"--set applies only to synthetic scenes, not to {name}; remove -s {self.options[0]}")
        if self.root is None:
            raise ValueError(f"the dataset {name} is read from files; give its folder with --root FOLDER")
        return self.root


@dataclass(frozen=True)
class Clips(Data):
    """Videos; a synthetic scene is a clip."""

    worlds: Worlds = 16


@dataclass(frozen=True)
class PointClips(Scenes):
    """Synthetic clips with ground-truth tracks."""

    worlds: Worlds = 8
    clip_frames: Annotated[int, typer.Option(help="Frames per synthetic clip, at 6 frames per second.")] = 49
    clip_points: Annotated[int, typer.Option(help="Tracked points per synthetic clip.")] = 24

    def clips(self, name: str) -> WorldVideos:
        """Return synthetic clips."""
        from midway_hub.training.evaluation.tapvid_data import WorldVideos

        if not is_world(name):
            raise ValueError(f"--dataset must be {WORLD} or {WORLD}:RECIPE, got {name!r}")
        return WorldVideos(*self.scenes(name), frames=self.clip_frames, points=self.clip_points)


@dataclass(frozen=True)
class PointData(PointClips, Data):
    """Videos with ground-truth tracks, in files or synthetic."""


def words_of(text: str) -> list[str]:
    """Split the value of an option at its commas."""
    return [word.strip() for word in text.split(",") if word.strip()]


def is_world(name: str) -> bool:
    """Whether a dataset is `world` or `world:RECIPE`."""
    return name.partition(":")[0] == WORLD


def _world_of(recipe: str) -> dict[str, Any]:
    """Return the settings of synthetic scenes in a recipe or a run's config.yaml."""
    from midway_hub.training.recipes import kind_of, read_recipe

    world = read_recipe(recipe, kind=kind_of(recipe)).get("data", {}).get("world")
    if world is None:
        raise ValueError(f"{recipe} has no synthetic scenes; name a recipe or a config.yaml with a section data.world")
    return world


@dataclass(frozen=True)
class Place:
    """Device and precision."""

    device: Device = None
    dtype: Dtype = "float32"

    def network(self, name: str) -> MidwayNetwork:
        """Load a network onto the device."""
        return load_network(name, device=self.device, dtype=self.dtype, offline=False)


@dataclass(frozen=True)
class Results:
    """Number of items, output folder and format."""

    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            "-o",
            help="Save results.json, per-sample results and previews in this folder. An interrupted evaluation "
            "resumes from it.",
        ),
    ] = None
    limit: Annotated[
        int | None, typer.Option(help="Evaluate at most this many samples, evenly spaced.", show_default=False)
    ] = None
    pictures: Annotated[int, typer.Option("--previews", help="Number of samples to save as images, with --out.")] = 8
    as_json: Json = False

    @contextmanager
    def measuring(self) -> Iterator[loop.Options]:
        """Yield the options of an evaluation, and show its progress."""
        with console.step_bars() as bars:
            yield {"out": self.out, "limit": self.limit, "pictures": self.pictures, "progress": bars}

    def show(self, result: Any, tables: list[loop.Rows], kept: str = "per-sample results, previews") -> None:
        """Print a result as tables or JSON."""
        show(result, tables, as_json=self.as_json)
        if self.out is not None and not self.as_json:
            console.say(f"{self.out}: results.json, {kept}")


def show(result: Any, tables: list[loop.Rows], *, as_json: bool) -> None:
    """Print a result as tables or JSON."""
    from midway_hub.training.evaluation.loop import plain

    if as_json:
        console.print_json(plain(result))
        return
    for table in tables:
        console.table(table.title, table.header, table.rows)
