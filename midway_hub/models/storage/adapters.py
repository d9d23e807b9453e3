"""Load a PEFT adapter with the settings that it was trained with, or refuse it.

PEFT saves only weights, and the base's `model_tags` in a card, which say what differs from the base. Other class names
have to be passed again. Another processor has to be in the adapter's folder, as `Trainer` saves its `processing_class`.
A video processor also stores the `problem_type`, so that it outlasts the card.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from huggingface_hub import ModelCard
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.utils import ADAPTER_CONFIG_NAME

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.messages import some_of
from midway_hub.hub.repository import Repository
from midway_hub.hub.weight_files import CARD, PREPROCESSOR, VIDEO_PREPROCESSOR, read_object
from midway_hub.migrations.adapters import adapter_key_mapping
from midway_hub.models.storage.heads.parts import stored_processor
from midway_hub.models.storage.weight_checks import WeightsMismatchError
from midway_hub.models.storage.wrappers import WRAPPED_NAMES

OWN_PROCESSOR_TAG = "midway-own-processor"  # the adapter was not trained with the image processor of its base
OWN_VIDEO_PROCESSOR_TAG = "midway-own-video-processor"  # nor with the video processor of a saved classifier
OWN_CLASSES_TAG = "midway-own-classes"  # nor with the names of its base's classes
PROBLEM_TAGS = {
    "single_label_classification": "midway-single-label",
    "multi_label_classification": "midway-multi-label",
    "regression": "midway-regression",
    None: "midway-no-problem-type",
}
TAGS = (OWN_PROCESSOR_TAG, OWN_VIDEO_PROCESSOR_TAG, OWN_CLASSES_TAG, *PROBLEM_TAGS.values())


def adapter_tags(model: Any) -> list[str]:
    """Return those of `TAGS` that describe a model with an adapter; none for another model."""
    if not hasattr(model, "peft_config"):
        return []
    is_video = model.labels_of == "video"
    applies = {
        OWN_PROCESSOR_TAG: model.loaded_state.processor not in (None, model.image_processor.to_dict()),
        OWN_VIDEO_PROCESSOR_TAG: is_video and model._has_own_sampling(),
        OWN_CLASSES_TAG: model.loaded_state.classes not in (None, model.config.label_names),
        **{tag: is_video and model.config.problem_type == problem for problem, tag in PROBLEM_TAGS.items()},
    }
    return [tag for tag in TAGS if applies[tag]]


def write_tags(model: Any, directory: Path) -> None:
    """Put `adapter_tags` into a folder's card, as PEFT does. transformers saves an adapter without them.

    Raises:
        ValueError: The card needs other tags, and is in an encoding such as UTF-16.
    """
    file = directory / CARD
    content = file.read_bytes() if file.is_file() else b"---\nlibrary_name: peft\n---\n"
    tags = adapter_tags(model)
    if tags == [tag for tag in TAGS if tag.encode() in content.split()]:
        return
    if b"\0" in content:
        raise ValueError(f"{file} cannot record the adapter's settings; convert it to UTF-8, and save again")

    card = ModelCard(content.decode("utf-8-sig", "surrogateescape"))  # which keeps the bytes of other encodings
    card.data["tags"] = [*(tag for tag in card.data.get("tags") or () if tag not in TAGS), *tags]
    with whole_file(file) as partial:
        partial.write_bytes(str(card).encode("utf-8", "surrogateescape"))


def split_adapter(name_or_path: str | Path, adapter_kwargs: Mapping[str, Any]) -> tuple[str | Path, str | None]:
    """Return the checkpoint and the PEFT adapter that are asked for. An Auto class may have told them apart already."""
    folder = Path(name_or_path).expanduser()
    if (folder / ADAPTER_CONFIG_NAME).is_file():
        if any(folder.glob("model*.safetensors")):  # transformers loads the adapter with them
            return name_or_path, None
        base = read_object(folder / ADAPTER_CONFIG_NAME).get("base_model_name_or_path")
        if not base:
            raise ValueError(f"the adapter in {folder} names no base; use PeftModel.from_pretrained(network, folder)")
        return base, str(folder)
    return name_or_path, adapter_kwargs.get("_adapter_model_path")


def load_adapter(model: Any, adapter: str, name: str | None, access: Mapping[str, Any], *, has_names: bool) -> None:
    """Load an adapter and its processors into a model; `has_names` says whether the caller has named the classes.

    The file of the processor that a pipeline would need is recorded in `loaded_state.adapter_files`.

    Raises:
        ValueError: It does not fit, or its names or its processor are unknown.
    """
    options = {key: access[key] for key in ("cache_dir", "local_files_only", "token") if key in access}
    advice = "If it has a layer for your own classes, pass their id2label, which an adapter does not store"
    renamed = {pattern.removeprefix("^"): prefix for pattern, prefix in adapter_key_mapping(model).items()}
    renamed |= {rf"\.{name}(?=\.)": "" for name in WRAPPED_NAMES}  # PEFT saves the keys of compiled parts as they are
    try:
        mapping = get_model_conversion_mapping(model, key_mapping=renamed)
        info = model.load_adapter(adapter, name, adapter_kwargs=options, weight_mapping=mapping)
    except RuntimeError as error:
        raise WeightsMismatchError(f"the adapter in {adapter} does not fit {model.name_or_path}. {advice}") from error
    if missing := sorted(key for key in info.missing_keys if ".modules_to_save." not in key):
        raise WeightsMismatchError(f"the adapter in {adapter} has no weights for {some_of(missing)}")
    if parts := {key.split(".")[0] for key in info.missing_keys} & {key.split(".")[0] for key in info.unexpected_keys}:
        raise WeightsMismatchError(
            f"the adapter in {adapter} has another {min(parts)} than {model.name_or_path} as it is loaded. Pass the "
            "heads= that it was trained with. For a new segmentation head, pass num_labels= instead of id2label=, and "
            "then assign the names to config.id2label"
        )

    def find(filename: str) -> Path | None:
        if not Path(adapter).is_dir():
            return Repository(adapter, **options).fetch_if_published(filename)
        return Path(adapter, filename) if Path(adapter, filename).is_file() else None

    card = find(CARD)
    words = card.read_text(encoding="utf-8", errors="replace").split() if card else []

    is_video = model.labels_of == "video"
    has_layer = hasattr(getattr(model, "classifier" if is_video else "segmentation_head", None), "modules_to_save")
    is_layer_new = model.loaded_state.classes is None
    if has_layer and not has_names and (is_layer_new or OWN_CLASSES_TAG in words):
        raise ValueError(
            f"the adapter in {adapter} does not store the names of its classes. Pass id2label= as in training, or save "
            "the result of merge_and_unload(), which has all settings"
        )

    files = {}
    if file := find(PREPROCESSOR):
        model.image_processor = stored_processor(file.parent, model.config)
        files = {"image_processor": file}
    elif OWN_PROCESSOR_TAG in words:
        raise _missing_processor(adapter, "image_processor")

    if is_video and (file := find(VIDEO_PREPROCESSOR)):
        files = {"video_processor": file}
    elif is_video and ((has_layer and is_layer_new) or OWN_VIDEO_PROCESSOR_TAG in words):
        raise _missing_processor(adapter, "video_processor")
    if is_video and has_layer:
        _restore_problem_type(model.config, adapter, words, read_object(file) if file else {})
    model.loaded_state = replace(model.loaded_state, adapter_files=files)


def _restore_problem_type(config: Any, adapter: str, words: list[str], processor: Mapping[str, Any]) -> None:
    """Apply an adapter's `problem_type`. The card's comes first, since the processor may be from before the training.

    Raises:
        ValueError: Neither has it, because it was inferred from the labels and the card was replaced.
    """
    tagged = [problem_type for problem_type, tag in PROBLEM_TAGS.items() if tag in words]
    problem_type = tagged[0] if tagged else processor.get("problem_type")
    if problem_type in PROBLEM_TAGS:
        config.problem_type = problem_type or config.problem_type
    elif config.problem_type is None:
        raise ValueError(
            f"the adapter in {adapter} does not store its problem_type: its {CARD} lacks the tags that were saved, and "
            f"its video processor has {problem_type!r}. Pass problem_type= as in training, such as "
            "'single_label_classification' or 'multi_label_classification'"
        )


def _missing_processor(adapter: str, kind: str) -> ValueError:
    return ValueError(
        f"the adapter in {adapter} does not store the {kind} that it was trained with, and would run with that of its "
        "base. Add it with processor.save_pretrained(FOLDER), or pass it to Trainer as processing_class="
    )


def check_pipeline(pipeline: Any) -> None:
    """Raise a ValueError if a pipeline has loaded the processor of an adapter's base, and the adapter has another."""
    for kind, file in pipeline.model.loaded_state.adapter_files.items():
        given, own = getattr(pipeline, kind, None), getattr(pipeline.model, kind)
        settings = ("image_mean", "image_std", *(("fit", "size") if own.size is not None else ()))
        if given is not None and any(getattr(given, name, None) != getattr(own, name, None) for name in settings):
            raise ValueError(
                f"the pipeline's {kind} differs from the one that the adapter was trained with; pass "
                f"{kind}={str(file.parent)!r} to pipeline()"
            )
