"""What every model of the family shares with transformers: initialisation, attention kernels, strict loading."""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

import torch
from huggingface_hub.utils import are_progress_bars_disabled, enable_progress_bars
from safetensors.torch import save_file
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import logging as hf_logging

from midway_hub import hub, registry
from midway_hub.config import MidwayConfig, checked_precision
from midway_hub.hub.composition import record_head
from midway_hub.hub.resolution import resolve_part
from midway_hub.hub.weight_files import PREPROCESSOR, WEIGHTS, Shape, count_blocks
from midway_hub.models.devices import checked_device, choose_device
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.vit import REGISTER_STD, MidwayEncoder
from midway_hub.models.layers.initialisation import SelfInitialising, SkipMetaInitialisation
from midway_hub.models.parts import Trunk, attach, read_heads, write_head
from midway_hub.models.precision import best_precision, explain_precision
from midway_hub.processing import MidwayImageProcessor, Normalisation, read_processor
from midway_hub.processing.validation import check_frames, check_weights
from midway_hub.registry import HeadSource

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

SHOWN_KEYS = 12

ALIGNMENT = 64  # bytes that the start of a tensor's memory is a multiple of, as torch's own allocator has it

BLOCKS = {
    "depth": r"(?:student|teacher)\.blocks\.",
    "midway_depth": r"dynamics\.levels\.\d+\.midway\.",
    "predictor_depth": r"dynamics\.levels\.\d+\.predictor\.",
}
"""Numbers of blocks in a configuration, and what their tensors' names start with."""


@dataclass(frozen=True)
class LoadReport:
    """Where the weights of a network came from.

    Attributes:
        source: Description of the source: a registry name, Hub repo, directory or file.
        directory: The local folder that was read.
        commit: Commit of the Hub repo, if it came from one.
        sha256: Checksum of each weights file, by file name; and of attached heads and their settings.
        dtype: Current precision of the weights.
        precision: The precision as text; for `dtype="best"`, with the reason for the choice and its effect on accuracy.
        missing: Keys the network has and the file lacks (empty unless `strict=False`).
        unexpected: Keys the file has and the network lacks (likewise).
        seconds: Time from the call to the network being ready.
        heads: Attached heads by task: their `source`, `commit`, `sha256`, and the `settings` that were overridden.
    """

    source: str
    directory: Path
    commit: str | None
    sha256: Mapping[str, str]
    dtype: torch.dtype
    precision: str
    missing: tuple[str, ...]
    unexpected: tuple[str, ...]
    seconds: float
    heads: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


class MidwayPreTrainedModel(PreTrainedModel):
    """Base of `MidwayNetwork` and `MidwayBackbone`: loading, saving, and attaching heads."""

    config_class = MidwayConfig
    base_model_prefix = ""
    main_input_name = "pixel_values"
    supports_gradient_checkpointing = True
    _supports_sdpa = True
    load_report: LoadReport | None = None
    _image_processor: MidwayImageProcessor | None = None

    @property
    def device(self) -> torch.device:
        """The network's device, even if all of its weights belong to an external encoder."""
        return self._token.device

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the network's weights."""
        return self._token.dtype

    @property
    def _token(self) -> Tensor:
        return (self.student if hasattr(self, "student") else self.teacher).cls_token  # type: ignore[return-value, union-attr]

    @property
    def image_processor(self) -> MidwayImageProcessor:
        """The checkpoint's image processor, or `default_processor` if it has none.

        `net.image_processor.with_short_side(224)` returns a copy for another frame size. Assign to this property if the
        network was trained with different preprocessing; `save_pretrained` saves it.
        """
        return self._image_processor or default_processor(self.config)

    @image_processor.setter
    def image_processor(self, processor: MidwayImageProcessor) -> None:
        self._image_processor = processor

    @classmethod
    def get_init_context(cls, *args: Any, **kwargs: Any) -> list[Any]:
        """Return the context managers in which transformers builds a network that is about to be loaded."""
        return [*super().get_init_context(*args, **kwargs), SkipMetaInitialisation()]

    def post_init(self) -> None:
        """Initialise weights and choose between fused and eager attention (`attn_implementation="eager"`)."""
        if (weights := _loading.get()) is not None:
            weights.check(self)
        super().post_init()
        fused = self.config._attn_implementation != "eager"
        for module in self.modules():
            if hasattr(module, "fused_attn"):
                module.fused_attn = fused

    @torch.no_grad()
    def _init_weights(self, module: nn.Module) -> None:
        """Truncated normal weights, zero biases, unit norms, zero motion tokens and dynamics positions (paper 3).

        Heads, warp dynamics and the pair decoder draw their own.
        """
        for part in self.children():
            if isinstance(part, SelfInitialising) and part.holds(module):
                part.initialise_module(module)
                return
        std = self.config.initializer_range
        if isinstance(module, nn.Linear | nn.Conv2d):
            nn.init.trunc_normal_(module.weight, std=std)
            if module.bias is not None:
                nn.init.zeros_(module.bias)
        elif isinstance(module, nn.LayerNorm):
            nn.init.ones_(module.weight)
            nn.init.zeros_(module.bias)
        elif isinstance(module, MidwayEncoder):
            if module.pos_embed is not None:
                nn.init.trunc_normal_(module.pos_embed, std=std)
            if module.reg_token is not None:
                nn.init.normal_(module.reg_token, std=REGISTER_STD)
            nn.init.trunc_normal_(module.cls_token, std=std)
        elif isinstance(module, Dynamics):
            nn.init.zeros_(module.motion_tokens)
            nn.init.zeros_(module.position_embedding)

    @classmethod
    def from_pretrained(
        cls,
        pretrained_model_name_or_path: str | Path,
        *model_args: Any,
        heads: Sequence[str | os.PathLike[str] | HeadSource] = (),
        revision: str | None = None,
        cache_dir: str | Path | None = None,
        local_files_only: bool = False,
        dtype: torch.dtype | str | None = None,
        device: torch.device | str | None = None,
        strict: bool = True,
        torch_dtype: torch.dtype | str | None = None,
        **kwargs: Any,
    ) -> Self:
        """Load a checkpoint in eval mode, and check that its weights match the architecture.

        Args:
            pretrained_model_name_or_path: Registry name, Hub repo `org/repo[@revision]`, directory, or `.safetensors`
                file; an existing path takes precedence. External encoders are also accepted: a short name such as
                `dinov2_small`, `timm:NAME` or `transformers:ID`.
            heads: Heads to attach, in order: names or folders as for `attach_head`, or a `HeadSource`, which also
                chooses the task and overrides settings.
            revision: Branch, tag or commit of the Hub repo.
            cache_dir: Where downloads are kept; default: the Hugging Face cache.
            local_files_only: Use only local and cached files.
            dtype: Precision of the weights, such as `torch.bfloat16` or `"bfloat16"`; default float32. `"auto"` (or
                `"stored"`) keeps the checkpoint's precision, as in transformers; `"best"` picks the fastest for the
                device, and `load_report.precision` gives the reason.
            device: Where to put the network; default: CPU.
            strict: Whether missing or unexpected keys are an error; otherwise they are listed in `load_report`.
            torch_dtype: Older name of `dtype`.
            *model_args: Passed on to transformers.
            **kwargs: Passed on to transformers (`attn_implementation`, `device_map`, `token`, ...).

        Returns:
            The network; `load_report` says where it came from.

        Raises:
            FileNotFoundError: Something that looks like a path does not exist.
            ValueError: The name is unknown (similar names are suggested); the configuration,
                `preprocessor_config.json`, precision or device is invalid; the weights do not match the architecture;
                `dtype` and `torch_dtype` conflict; or a head is incompatible, as for `attach_head`.
            OSError: The Hub cannot be reached, has no such revision, or a file is truncated or corrupted.
        """
        started = time.perf_counter()
        sources = _head_sources(heads)
        device = None if device is None else checked_device(device)
        precision = _precision(dtype, torch_dtype)
        place = device or (choose_device() if kwargs.get("device_map") else torch.device("cpu"))
        dtype = best_precision(place) if precision == "best" else precision
        access = {"cache_dir": cache_dir, "local_files_only": local_files_only, "token": kwargs.pop("token", None)}
        kwargs.pop("output_loading_info", None)

        # Load the network.
        if registry.is_encoder(pretrained_model_name_or_path):
            source = str(pretrained_model_name_or_path) + (f"@{revision}" if revision else "")
            model = cls._of_encoder(source, kwargs, access).eval()
            if dtype != "auto":
                model = model.to(getattr(torch, dtype) if isinstance(dtype, str) else dtype)
            resolved = _encoder_provenance(model.config)
            info: dict[str, Any] = {"missing_keys": (), "unexpected_keys": ()}
        else:
            resolved = hub.resolve(pretrained_model_name_or_path, revision=revision, **access)
            config, kwargs = _configuration(resolved.directory, kwargs)
            config.check_numbers()
            file = hub.beside(resolved.directory, pretrained_model_name_or_path)
            processor = read_processor(file, patch_size=config.patch_size) if file else default_processor(config)
            kwargs.setdefault("use_safetensors", True)
            with quiet_loading(), StoredWeights(resolved.shapes, resolved.source, strict).expected(config):
                model, info = super().from_pretrained(
                    str(resolved.directory),
                    *model_args,
                    config=config,
                    dtype=dtype,
                    output_loading_info=True,
                    ignore_mismatched_sizes=True,
                    **kwargs,
                )
            align(model)
            model._weights_loaded(**access)
            model.image_processor = processor

        # Attach heads while the weights that they are compared with are on the CPU.
        for head in sources:
            resolved = model._attach(head, resolve_part(head.name, **access), resolved)
        if device is not None:
            model = model.to(device)

        model.load_report = LoadReport(
            source=resolved.source,
            directory=resolved.directory,
            commit=resolved.commit,
            sha256=resolved.sha256,
            dtype=model.dtype,
            precision=explain_precision(place) if precision == "best" else str(model.dtype).removeprefix("torch."),
            missing=tuple(sorted(info["missing_keys"])),
            unexpected=tuple(sorted(info["unexpected_keys"])),
            seconds=time.perf_counter() - started,
            heads=resolved.heads,
        )
        return model

    def attach_head(
        self,
        name_or_path: str | os.PathLike[str],
        *,
        task: str | None = None,
        settings: Mapping[str, Any] | None = None,
        revision: str | None = None,
        cache_dir: str | Path | None = None,
        local_files_only: bool = False,
        token: str | bool | None = None,
    ) -> Self:
        """Load a head and attach it in place, replacing the network's own head for that task.

        A pixel-only head attaches to any network. A head that reads features attaches only to the weights that it was
        trained on. It takes the network's device, precision and mode, and is recorded in `load_report.heads`.

        Args:
            name_or_path: Registry name, Hub repo or folder, of a saved head or of a whole checkpoint.
            task: Which head to take, `"flow"` or `"segmentation"`; default: all that the source has.
            settings: Values of the head's configuration to override, such as `{"updates": 4}`.
            revision: Branch, tag or commit of the Hub repo.
            cache_dir: Where downloads are kept; default: the Hugging Face cache.
            local_files_only: Use only local and cached files.
            token: Hugging Face access token; default: the saved token.

        Returns:
            This network. After an error it is unchanged.

        Raises:
            IncompatibleHeadError: The head was trained on the features of other weights. This is a `ValueError`.
            ValueError: The name is unknown, the source has no such head, or `settings` are unknown or change the
                shapes of the weights or the features that the head reads.
            OSError: The files cannot be found or downloaded, or are damaged.

        Examples:
            >>> net = MidwayNetwork.from_pretrained("midway_pico_untrained").attach_head("midway_pico_fast")
            >>> net.has_flow_head
            True
        """
        source = HeadSource(name_or_path, task, {} if settings is None else settings)
        files = resolve_part(
            name_or_path, revision=revision, cache_dir=cache_dir, local_files_only=local_files_only, token=token
        )
        self.load_report = self._attach(source, files, self.load_report)
        return self

    def save_head(self, task: str, save_directory: str | os.PathLike[str]) -> None:
        """Write one head without the network, in its current precision, for `attach_head`.

        Args:
            task: `"flow"` or `"segmentation"`.
            save_directory: Folder for `config.json` and `model.safetensors`; an existing head is replaced.

        Raises:
            ValueError: The network has no head for that task.
            FileExistsError: The folder contains another model, which would be overwritten.
        """
        net = self._with_heads()
        if task not in net.heads:
            raise ValueError(
                f"this network has no head for task {task!r}; available heads: {', '.join(net.heads) or 'none'}"
            )
        write_head(net, task, Path(save_directory).expanduser())

    def _attach(self, source: HeadSource, files: hub.Resolved, provenance: Any) -> Any:
        """Attach the heads of a source; return `provenance` (`Resolved`, `LoadReport` or None) with them added."""
        net = self._with_heads()
        heads = read_heads(source, files)
        attach(net, heads, Trunk.of_network(net))
        for head in heads if provenance is not None else ():
            provenance = record_head(provenance, head.task, files, source.settings)
        return provenance

    def _with_heads(self) -> MidwayNetwork:
        if not hasattr(self, "set_head"):
            raise ValueError(f"{type(self).__name__} does not support heads; load the checkpoint with MidwayNetwork")
        return cast("MidwayNetwork", self)

    @classmethod
    def _of_encoder(cls, source: str, keywords: Mapping[str, Any], access: Mapping[str, Any]) -> Self:
        """Make a network of another library's encoder alone."""
        raise ValueError(
            f"{source} is an external encoder; load it with MidwayNetwork, or load the backbone with its own library"
        )

    def save_pretrained(self, save_directory: str | Path, **kwargs: Any) -> None:
        """Write weights, configuration, and preprocessing (`preprocessor_config.json`).

        Attached heads are written with the rest. An existing `preprocessor_config.json` is kept if the network has no
        processor of its own.

        Args:
            save_directory: The folder; it is created if necessary.
            **kwargs: Passed on to transformers (`max_shard_size`, ...).

        Raises:
            OSError: The folder cannot be written.
        """
        there = (Path(save_directory) / PREPROCESSOR).is_file()
        if kwargs.get("is_main_process", True) and (self._image_processor is not None or not there):
            self.image_processor.save_pretrained(save_directory)
        with without_bars():
            super().save_pretrained(save_directory, **kwargs)
        if not self.state_dict():  # of another library's encoder alone, for which transformers writes no file
            save_file({}, Path(save_directory) / WEIGHTS, metadata={"format": "pt"})

    def push_to_hub(self, repo_id: str, **kwargs: Any) -> str:
        """Upload weights, configuration, processor and model card to the Hub, in one commit.

        Args:
            repo_id: `"owner/name"` of the repository, which is created if necessary.
            **kwargs: For `midway_hub.hub.push_to_hub`: `private`, `revision`, `commit_message`, `create_pr`, `token`,
                `base`, `processor`, `max_shard_size`.

        Returns:
            The URL of the commit, or of the pull request.

        Raises:
            OSError: The Hub cannot be reached, or the token has no write access.
            ValueError: The network uses an external encoder that exists only on this machine.
        """
        return hub.push_to_hub(self, repo_id, **kwargs)

    def _checked(self, frames: Tensor, name: str, *, axes: Sequence[int] = (4,), any_size: bool = False) -> Tensor:
        """Check frames that a user passed, see `check_frames`, and return them in the precision of the weights."""
        weights = self._token
        check_weights(weights)
        check_frames(
            frames,
            name=name,
            axes=axes,
            channels=self.config.num_channels,
            multiple=1 if any_size else self.config.patch_size,
            device=weights.device,
            normalisation=lambda: self.image_processor.normalisation,
        )
        return frames.to(weights.dtype)

    def head_pixels(self, task: str, frames: Tensor) -> Tensor:
        """Convert frames from the network's normalisation to the one that a head was trained with.

        They differ only where a pixel-only head of another network was attached.

        Args:
            task: `"flow"` or `"segmentation"`.
            frames: (..., 3, H, W), normalised as `image_processor` does.

        Returns:
            Frames of the same shape; the input itself if the two normalisations are the same.
        """
        trained_with = (self.config.head_normalisation or {}).get(task)
        if trained_with is None:
            return frames
        return Normalisation.of_transformers(trained_with)(self.image_processor.normalisation.undo(frames))

    def _head_hint(self, task: str) -> str:
        """Say what to type to get a head that this network lacks."""
        names = registry.list_models(task=task)
        source = None if self.load_report is None else self.load_report.source
        composed = [name for name in names if source == f"registry name {registry.get_entry(name).base}"]
        if task == "flow":
            line = f'Add one with net.attach_head("{registry.FLOW_MODEL}")'
            suggestion = composed[0] if composed else registry.FLOW_MODEL
        else:
            line = (
                'Add one that was trained on this encoder with net.attach_head("FOLDER"), fit one to a few labelled '
                "images with `midway-hub segment VIDEO --examples DIR` or midway_hub.segment(..., examples=DIR)"
            )
            suggestion = (composed or names)[0]
        return (
            f'{line}, or load another checkpoint: MidwayNetwork.from_pretrained("{suggestion}") or --model '
            f"{suggestion}. Checkpoints with a {task} head: {', '.join(names)}"
        )

    def _weights_loaded(self, **access: Any) -> None:
        """Set up what loading leaves as transformers wants it; `access` is how to get weights from elsewhere."""


def default_processor(config: MidwayConfig) -> MidwayImageProcessor:
    """Return the preprocessing of a checkpoint without its own: a foreign encoder's normalisation, else ImageNet's."""
    if config.encoder is None:
        return MidwayImageProcessor(multiple=config.patch_size)
    own = FrozenEncoderConfig.of(config.encoder)
    return MidwayImageProcessor(multiple=config.patch_size, image_mean=own.image_mean, image_std=own.image_std)


def _head_sources(heads: Any) -> list[HeadSource]:
    """Read the `heads` argument of `from_pretrained`; a single head needs no list."""
    heads = [heads] if isinstance(heads, str | os.PathLike | HeadSource) else heads or ()
    if not isinstance(heads, Sequence):
        raise TypeError(f"heads must be a list of names, folders or HeadSource, got {type(heads).__name__}")
    return [head if isinstance(head, HeadSource) else HeadSource(head) for head in heads]


def _encoder_provenance(config: MidwayConfig) -> hub.Resolved:
    """Say where a network came from that is an external encoder alone, and has no files of its own."""
    assert config.encoder is not None
    encoder = FrozenEncoderConfig.of(config.encoder)
    return hub.Resolved(
        directory=Path(),
        source=f"encoder {encoder}",
        name=encoder.name,
        commit=encoder.revision if encoder.trained else None,
        sha256={"encoder": str(encoder.sha256)},
    )


def _configuration(directory: Path, kwargs: dict[str, Any]) -> tuple[MidwayConfig, dict[str, Any]]:
    """Read the configuration as transformers would, changed by what the caller says, and give what is left of that."""
    given = kwargs.pop("config", None)
    if isinstance(given, MidwayConfig):
        return given, kwargs
    place = directory if given is None else given
    try:
        return MidwayConfig.from_pretrained(place, return_unused_kwargs=True, **kwargs)
    except (AttributeError, TypeError, ValueError, RecursionError) as error:  # ours, or transformers' own
        raise ValueError(
            f"the configuration in {place} is invalid: {error}. Correct config.json, or download it again"
        ) from error


def _precision(dtype: torch.dtype | str | None, torch_dtype: torch.dtype | str | None) -> str:
    """The precision that either of two names asks for: one of torch's, "auto" or "best"."""
    words = {"auto": "auto", "stored": "auto", "best": "best"}
    asked = {
        words.get(str(value)) or checked_precision(value, name=name)
        for name, value in (("dtype", dtype), ("torch_dtype", torch_dtype))
        if value is not None
    }
    if len(asked) > 1:
        raise ValueError(f"dtype={dtype} conflicts with its older alias torch_dtype={torch_dtype}; pass only dtype")
    return asked.pop() if asked else "float32"


# Weights that do not fit are refused before the network takes memory
class WeightsMismatchError(ValueError):
    """Weights and architecture do not fit; the message lists the keys."""


@dataclass(frozen=True)
class StoredWeights:
    """What the files hold that a network is about to be loaded from: shapes by names, and for errors where they came
    from.

    Unless `strict`, missing and unexpected keys are fine; shapes always have to agree.
    """

    shapes: Mapping[str, Shape]
    source: str
    strict: bool

    @contextmanager
    def expected(self, config: MidwayConfig) -> Iterator[None]:
        """Check the network that is made in this block, which transformers first makes without memory.

        Another number of blocks is refused at once: making a thousand takes seconds.
        """
        for name, prefix in BLOCKS.items() if self.strict else ():
            held, said = count_blocks(self.shapes, prefix), getattr(config, name)
            if held not in (0, said):
                raise _mismatch(self.source, [f"  {name} is {said}, but the file has {held} blocks"])
        before = _loading.set(self)
        try:
            yield
        finally:
            _loading.reset(before)

    def check(self, model: PreTrainedModel) -> None:
        """Refuse a network that the weights do not fit.

        Raises:
            WeightsMismatchError: Keys are missing, unexpected, or of another shape; they are listed.
        """
        wanted = {key: tuple(value.shape) for key, value in model.state_dict().items()}
        ignored = type(model)._keys_to_ignore_on_load_unexpected or ()
        extra = {key for key in self.shapes.keys() - wanted.keys() if not any(re.search(each, key) for each in ignored)}
        shared = self.shapes.keys() & wanted.keys()
        other = [(key, self.shapes[key], wanted[key]) for key in shared if self.shapes[key] != wanted[key]]
        found = {"missing_keys": wanted.keys() - shared, "unexpected_keys": extra, "mismatched_keys": other}
        check_keys(found, source=self.source, strict=self.strict)


_loading: ContextVar[StoredWeights | None] = ContextVar("weights that are being loaded", default=None)


def contradictions(
    config: MidwayConfig, shapes: Mapping[str, Shape], *, encoder_alone: bool = False, strict: bool = True
) -> list[str]:
    """Say how a configuration contradicts the shapes of weights, by name, without taking memory for either."""
    from transformers import AutoBackbone, AutoModel  # they know the subclasses, which import this module

    try:
        with torch.device("meta"), StoredWeights(shapes, "the file", strict).expected(config):
            (AutoBackbone if encoder_alone else AutoModel).from_config(config)
    except WeightsMismatchError as error:
        return str(error).splitlines()
    return []


def check_keys(info: Mapping[str, Any], *, source: str, strict: bool) -> None:
    """Refuse weights that do not fit the architecture, by transformers' loading information; see `StoredWeights`."""
    shapes = [f"{key}: file {tuple(seen)}, network {tuple(want)}" for key, seen, want in info["mismatched_keys"]]
    names = {"missing from the file": info["missing_keys"], "unexpected in the file": info["unexpected_keys"]}
    wrong = {**(names if strict else {}), "with the wrong shape": shapes}
    if problems := [_listed(what, keys) for what, keys in wrong.items() if keys]:
        raise _mismatch(source, problems)


def _mismatch(source: str, problems: list[str]) -> WeightsMismatchError:
    return WeightsMismatchError(
        f"the weights from {source} do not fit the architecture in their config.json:\n" + "\n".join(problems) + "\n"
        "The weights and config.json may come from different models. Correct config.json or download both again; to "
        "ignore missing and unexpected keys, pass strict=False."
    )


def _listed(what: str, keys: Iterable[str]) -> str:
    keys = sorted(keys, key=lambda key: (key.count("."), key))  # the shortest names tell most
    more = f"\n    ... and {len(keys) - SHOWN_KEYS} more" if len(keys) > SHOWN_KEYS else ""
    return f"  {len(keys)} {what}:\n    " + "\n    ".join(keys[:SHOWN_KEYS]) + more


@torch.no_grad()
def align(model: PreTrainedModel) -> None:
    """Move weights that start anywhere in memory, as safetensors maps a file, to where torch's allocator puts tensors.

    The bits stay. Kernels for vectors take the ends of a row that starts askew one by one and round them differently,
    so that the same weights would give other results when loaded than when made.
    """
    for tensor in (*model.parameters(), *model.buffers()):
        if tensor.device.type == "cpu" and tensor.data_ptr() % ALIGNMENT:
            tensor.data = tensor.data.clone()


@contextmanager
def quiet_loading() -> Iterator[None]:
    """Keep transformers from warning about keys, and from drawing a bar, while local weights are read."""
    logger = logging.getLogger("transformers.modeling_utils")
    logger.addFilter(_errors_only)
    try:
        with without_bars():
            yield
    finally:
        logger.removeFilter(_errors_only)


def _errors_only(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR


@contextmanager
def without_bars() -> Iterator[None]:
    """Keep transformers from drawing bars over what takes a moment; those of downloads stay."""
    bars, downloads = hf_logging.is_progress_bar_enabled(), not are_progress_bars_disabled()
    hf_logging.disable_progress_bar()
    if downloads:  # which transformers has switched off as well
        enable_progress_bars()
    try:
        yield
    finally:
        if bars:
            hf_logging.enable_progress_bar()
