"""The base class of this package's models, which makes them models of transformers.

Its methods for loading, saving and uploading call the functions of `storage/`.
"""

import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any, Self, cast

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from midway_hub._utils.files.addresses import local_path
from midway_hub.hub.credits import Origin
from midway_hub.models.auto.global_state import TRANSFORMERS_LOCK
from midway_hub.models.config import MidwayConfig
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.published import PublishedMixin
from midway_hub.models.encoders.vit import REGISTER_STD, MidwayEncoder
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.heads.staleness import HeadHistory
from midway_hub.models.layers.initialisation import SelfInitialising, SkipMetaInitialisation
from midway_hub.models.layers.sampling import differs_from_sample
from midway_hub.models.processing import MidwayImageProcessor, Normalisation
from midway_hub.models.processing.validation import check_frames, check_weights
from midway_hub.models.storage.adapters import TAGS, adapter_tags
from midway_hub.models.storage.arguments import parse_arguments
from midway_hub.models.storage.from_encoder import load_encoder_alone
from midway_hub.models.storage.heads.attaching import attach_heads, require_heads, write_head
from midway_hub.models.storage.heads.own_classes import select_classes, set_classes
from midway_hub.models.storage.heads.parts import stored_processor
from midway_hub.models.storage.load_report import LoadedState, LoadReport
from midway_hub.models.storage.loading import load_model
from midway_hub.models.storage.resolving import resolve_part
from midway_hub.models.storage.saving import save_model
from midway_hub.models.storage.sharing.upload import push_model, push_saved
from midway_hub.models.storage.weight_checks import PENDING_WEIGHTS
from midway_hub.models.storage.wrappers import unwrapped
from midway_hub.registry import HeadSource, is_encoder

UPLOAD_OPTIONS = ("private", "revision", "commit_message", "commit_description", "create_pr", "tags", "base")


class MidwayPreTrainedModel(PreTrainedModel):
    """Base of `MidwayNetwork` and `MidwayBackbone`: loading, saving, initialisation and input checks.

    Attributes:
        load_report: Where the weights were loaded from; None for a network that was built in memory.
        origins: The licensed checkpoints that the weights come from. They are saved with it, and credited on its card.
        loaded_state: What it was like when it was loaded, to tell what has changed since.
        head_histories: By task, whether a head has been trained along with the encoder.
    """

    config_class = MidwayConfig
    base_model_prefix = ""
    main_input_name = "pixel_values"
    supports_gradient_checkpointing = True
    _supports_sdpa = True

    labels_of = "segmentation"  # as in `MidwayConfig`
    saves_card = False  # whether its folder gets a model card, since it is shared for use with transformers
    load_report: LoadReport | None = None
    origins: tuple[Origin, ...] = ()
    loaded_state = LoadedState()
    head_histories: Mapping[str, HeadHistory] = MappingProxyType({})
    _image_processor: MidwayImageProcessor | None = None  # one that was loaded or assigned
    _given_tags: tuple[str, ...] = ()  # the caller's part of `model_tags`
    _replica_of: Any = None  # in `nn.DataParallel`, whose replicas have no parameters of their own

    # Loading and saving

    @classmethod
    def from_pretrained(
        cls,
        pretrained_model_name_or_path: str | Path,
        *model_args: Any,
        heads: Sequence[str | os.PathLike[str] | HeadSource] = (),
        classes: ClassSelection = None,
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
                file; a saved model in a folder of that name takes precedence over a name. External encoders are also
                accepted: a short name such as `dinov2_small`, `timm:NAME` or `transformers:ID`. The folder of a PEFT
                adapter loads its base with that adapter, and with the processor that was saved beside it.
            heads: Heads to attach, in order: names or folders as for `attach_head`, or a `HeadSource`, which also
                chooses the task and overrides settings.
            classes: The default of `classes` in `segment`. Exports and transformers' pipeline give these classes.
            revision: Branch, tag or commit of the Hub repo.
            cache_dir: Where downloads are kept; default: the Hugging Face cache.
            local_files_only: Use only local and cached files.
            dtype: Precision of the weights, such as `torch.bfloat16` or `"bfloat16"`; default float32. `"auto"` (or
                `"stored"`) keeps the checkpoint's precision, as in transformers; `"best"` picks the fastest for the
                device, and `load_report.precision` gives the reason. `"int8"` quantises the encoder for inference
                on a CPU; everything else stays in float32.
            device: Where to put the network; default: CPU.
            strict: Whether missing or unexpected keys are an error; otherwise they are listed in `load_report`.
            torch_dtype: Older name of `dtype`.
            *model_args: Passed on to transformers.
            **kwargs: As in transformers (`token`, `subfolder`, `variant`, `force_download`, `ignore_mismatched_sizes`,
                `output_loading_info`, `attn_implementation`, `device_map`, values of the configuration, ...).
                `num_labels`, `id2label` and `label2id` build an untrained segmentation head for these classes. In a
                head of your own, or one with exactly as many, names that stay keep their classes. As many names that
                are all new rename them.

        Returns:
            The network; `load_report` says where it came from. With `output_loading_info`, the network and a dict.

        Raises:
            FileNotFoundError: Something that looks like a path does not exist.
            ValueError: The name is unknown (similar names are suggested); the configuration,
                `preprocessor_config.json`, precision or device is invalid; the weights do not match the architecture;
                `dtype` and `torch_dtype` conflict; an argument of transformers is not supported; or a head is
                incompatible, as for `attach_head`.
            OSError: The Hub cannot be reached, has no such revision, or a file is truncated or corrupted.

        Note:
            The defaults of the tasks and the entries of torch.hub always mean the registered checkpoint, even beside a
            folder of that name. `proxies` is ignored, so set `HTTPS_PROXY` instead.

            A registered name stays pinned to the commit that the cache first resolved it to. A corrupt download is
            fetched again on the next call. The authors' checkpoints load from the first of these that works: a
            conversion in the cache, the safetensors in the project's organisation, and the authors' `.pth` file. For
            them, `revision` is a commit of either repository, or a branch or tag of the authors'.
        """
        started = time.perf_counter()
        wants_info = kwargs.pop("output_loading_info", False)
        options = parse_arguments(
            pretrained_model_name_or_path,
            model_args,
            cls.labels_of,
            heads=heads,
            classes=classes,
            revision=revision,
            cache_dir=cache_dir,
            local_files_only=local_files_only,
            dtype=dtype,
            torch_dtype=torch_dtype,
            device=device,
            strict=strict,
            **kwargs,
        )
        if is_encoder(options.name):
            model, info = load_encoder_alone(cls, options)
        else:
            model, info = load_model(cls, super().from_pretrained, options)
        model.load_report = replace(model.load_report, seconds=time.perf_counter() - started)
        return cast("Self", (model, info) if wants_info else model)

    def save_pretrained(
        self,
        save_directory: str | os.PathLike[str],
        is_main_process: bool = True,
        state_dict: dict[str, Tensor] | None = None,
        push_to_hub: bool = False,
        max_shard_size: int | str = "50GB",
        variant: str | None = None,
        token: str | bool | None = None,
        *,
        include_encoder: bool = False,
        **kwargs: Any,
    ) -> None:
        """Write weights, configuration, preprocessing (`preprocessor_config.json`) and origins (`credits.json`).

        It also records which weights are trainable.

        Attached heads are written with the rest, and the weights of an earlier save are replaced. An existing
        `preprocessor_config.json` is kept if the network has no processor of its own. A published encoder is left out
        while its weights are unchanged, unless `include_encoder` is set.

        Args:
            save_directory: The folder; it is created if necessary.
            is_main_process: Whether this process writes the files, in distributed training.
            state_dict: The tensors to save, under the network's own keys; default: the network's.
            push_to_hub: Also upload the folder, to the repository `repo_id`; default: the folder's name.
            max_shard_size: Largest size of one weight file, in bytes or such as `"2GB"`.
            variant: A name for these weights, such as `"fp16"` for `model.fp16.safetensors`; other variants are kept.
            token: Hugging Face access token for `push_to_hub`; default: the saved token.
            include_encoder: Also store a published encoder, so that the folder loads without a network or a cache.
            **kwargs: With `push_to_hub`, `repo_id` and the options of the method `push_to_hub`. Others are passed on to
                transformers.

        Raises:
            FileExistsError: The folder has weights that this class does not load, such as a video classifier's, or an
                adapter that this model does not have.
            OSError: The folder cannot be written, or the upload fails.
            ValueError: `include_encoder` is set for an external encoder other than DINOv2-small and DINO ViT-S/16; an
                encoder has a `head` that is not an `nn.Linear`; or the keys would not load, because layers were
                wrapped, replaced or added, or because `state_dict` is incomplete or a wrapper's.
                Parts that `torch.compile` has wrapped are saved as if it had not.

        Note:
            A finetuned DINO ViT-S/16 or DINOv2-small is saved as the checkpoint's own encoder, so that it loads without
            a download. Other external encoders still need theirs, and a local one is named by its path relative to the
            folder. An `nn.Linear` that you have set as `encoder().head` is saved and loaded with the network.
        """
        directory = local_path(save_directory)
        repo_id = kwargs.pop("repo_id", None) or directory.resolve().name
        pushing = {name: kwargs.pop(name) for name in UPLOAD_OPTIONS if name in kwargs}
        self._apply_labels()
        model = unwrapped(self)
        save_model(
            model,
            super(MidwayPreTrainedModel, model).save_pretrained,
            directory,
            is_main_process=is_main_process,
            state_dict=state_dict,
            variant=variant,
            include_encoder=include_encoder,
            max_shard_size=max_shard_size,
            **kwargs,
        )
        if push_to_hub and is_main_process:
            push_saved(self, directory, repo_id, token=token, variant=variant, **pushing)

    def push_to_hub(self, repo_id: str, **kwargs: Any) -> str:
        """Upload weights, configuration, processor and a model card that credits `origins`, in one commit.

        Args:
            repo_id: `"owner/name"` of a repository, or `"name"` for one of your own. It is created if necessary.
            **kwargs: The keywords of `midway_hub.checkpoints.push_folder`; `max_shard_size`; and `processor`, an image
                processor to upload instead of the network's own.

        Returns:
            The URL of the commit, or of the pull request.

        Raises:
            OSError: The Hub cannot be reached, the token has no write access, or the repository has a PEFT adapter.
            ValueError: `repo_id` is invalid, or the network uses an external encoder that exists only on this machine.
        """
        return push_model(self, repo_id, **kwargs)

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
        trained on. It takes the network's device, precision and mode, and is recorded in `load_report.heads`. If a
        segmentation head was saved with a processor that has a size, `image_processor` then resizes as that one did.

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

        Note:
            A head that was trained on a frozen encoder fits the checkpoint that its run started from. Flow finetuning
            keeps only one of the authors' two encoders, so attach such a head to `net.with_shared_encoder()`.

        Examples:
            >>> net = MidwayNetwork.from_pretrained("midway_pico_untrained").attach_head("midway_pico_fast")
            >>> net.has_flow_head
            True
        """
        files = resolve_part(
            name_or_path, revision=revision, cache_dir=cache_dir, local_files_only=local_files_only, token=token
        )
        attach_heads(self, HeadSource(name_or_path, task, {} if settings is None else settings), files)
        return self

    def save_head(self, task: str, save_directory: str | os.PathLike[str]) -> None:
        """Write one head without the network, in its current precision, for `attach_head`.

        Args:
            task: `"flow"` or `"segmentation"`.
            save_directory: Folder for `config.json` and `model.safetensors`; an existing head is replaced.

        Raises:
            ValueError: The network has no head for that task, or its keys would not load.
            FileExistsError: The folder contains another model, which would be overwritten.
        """
        write_head(self, task, local_path(save_directory))

    # Steps of loading that subclasses fill in

    @classmethod
    def _adapt_labels(
        cls, config: MidwayConfig, stored: Mapping[str, Any], names: tuple[str, ...] | None
    ) -> tuple[str, ...]:
        """Set the labels of the configuration that this class is about to be built from.

        Args:
            config: It is changed in place.
            stored: The contents of the checkpoint's `config.json`.
            names: The classes that the caller has asked for, which `_set_classes` gets later.

        Returns:
            The prefixes of the stored keys that this class does not load: here, those of a video classifier.
        """
        if "video" not in (stored.get("labels_of"), config.labels_of):
            return ()
        config.__dict__.pop("labels_of", None)
        config.set_labels(config.head_labels)
        config.problem_type = None
        return ("classifier.",)

    @classmethod
    def _stored_classes(cls, config: MidwayConfig, stored: Mapping[str, Any]) -> tuple[str, ...] | None:
        """Return the classes of the stored layer whose outputs `id2label` names; None if the checkpoint lacks it."""
        return config.head_labels if stored.get("segmentation_head") else None

    def _weights_loaded(self, encoder: AnyEncoder | None) -> None:
        """Finish a network whose stored weights transformers has loaded."""

    def _frozen_by_default(self, config: MidwayConfig) -> list[nn.Module]:
        """Return the parts that would be frozen if the model were loaded with a configuration."""
        return []

    def _save_extras(self, folder: Path) -> None:
        """Write the further files of a subclass into the folder that is being saved."""

    def _apply_labels(self) -> None:
        """Let names that were assigned to `config.id2label` take effect."""

    def _set_classes(self, names: tuple[str, ...]) -> None:
        """Make the outputs that `config.id2label` names those of the classes that `from_pretrained` was asked for."""
        set_classes(require_heads(self), names)

    def _prepare_segmentation(self, classes: ClassSelection) -> None:
        """Apply the `classes` of `from_pretrained`, and the stored `id2label`."""
        self._apply_labels()
        if classes is not None:
            select_classes(require_heads(self), classes)

    # Properties, initialisation and input checks

    @property
    def device(self) -> torch.device:
        """The network's device."""
        return self._token.device

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the network's weights."""
        return self._token.dtype

    @property
    def precision(self) -> str:
        """The name of `dtype`, or `"int8"` if the encoder is quantised."""
        is_quantised = any(isinstance(module, MidwayEncoder) and module.int8 for module in self.modules())
        return "int8" if is_quantised else str(self.dtype).removeprefix("torch.")

    @property
    def _token(self) -> Tensor:
        return (self.student if hasattr(self, "student") else self.teacher).cls_token  # type: ignore[return-value, union-attr]

    def get_input_embeddings(self) -> nn.Module:
        """Return the layer that embeds the patches for plain features."""
        encoder = self.teacher if hasattr(self, "teacher") else self.student
        if isinstance(encoder, MidwayEncoder):
            return encoder.patch_embed
        return next(module for module in encoder.modules() if isinstance(module, nn.Conv2d | nn.Conv3d | nn.Linear))

    @property
    def image_processor(self) -> MidwayImageProcessor:
        """The checkpoint's image processor, or the default one if it has none.

        `net.image_processor.with_short_side(224)` returns a copy for another frame size. If the network was trained
        with different preprocessing, assign to this property or to its settings. `save_pretrained` saves it, and its
        `size` is the default of `midway_hub.segment`.
        """
        return self._image_processor or self._default_processor

    @image_processor.setter
    def image_processor(self, processor: MidwayImageProcessor) -> None:
        self._image_processor = processor

    @property  # type: ignore[override]
    def model_tags(self) -> list[str]:
        """The tags of its card. They are all that PEFT saves of a base, so they include `adapter_tags`."""
        return [*self._given_tags, *adapter_tags(self)]

    @model_tags.setter
    def model_tags(self, tags: list[str] | None) -> None:
        self._given_tags = tuple(tag for tag in dict.fromkeys(tags or ()) if tag not in TAGS)

    def add_model_tags(self, tags: list[str] | str) -> None:
        """Add tags to the card that `push_to_hub` uploads."""
        self.model_tags = [*self._given_tags, *([tags] if isinstance(tags, str) else tags)]

    @classmethod
    def get_init_context(cls, *args: Any, **kwargs: Any) -> list[Any]:
        """Return the context managers in which transformers builds a network that is about to be loaded."""
        return [*super().get_init_context(*args, **kwargs), SkipMetaInitialisation()]

    @classmethod
    def _from_config(cls, config: MidwayConfig, **kwargs: Any) -> Self:
        with TRANSFORMERS_LOCK:
            return super()._from_config(config, **kwargs)

    def post_init(self) -> None:
        """Initialise weights and choose between fused and eager attention (`attn_implementation="eager"`)."""
        if stored := PENDING_WEIGHTS.get().get(type(self)):
            PENDING_WEIGHTS.set({})  # a subclass may build further models, or call this method again
            stored.check(self)
        with TRANSFORMERS_LOCK:
            super().post_init()
        self._choose_attention()
        self._default_processor = stored_processor(None, self.config)

    def set_attn_implementation(self, attn_implementation: str | dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Switch the encoders and the dynamics to `"eager"` attention, which has second derivatives, or to `"sdpa"`."""
        super().set_attn_implementation(attn_implementation, *args, **kwargs)
        self._choose_attention()

    def _choose_attention(self) -> None:
        fused = self.config._attn_implementation != "eager"
        for module in self.modules():
            if hasattr(module, "fused_attn"):
                module.fused_attn = fused
            elif not fused and module is not self and isinstance(module, PreTrainedModel):  # an external encoder
                module.set_attn_implementation("eager")

    @torch.no_grad()
    def _init_weights(self, module: nn.Module) -> None:
        """Truncated normal weights, zero biases, unit norms, zero motion tokens and dynamics positions (paper 3).

        Heads, warp dynamics and the pair decoder draw their own.
        """
        for part in self.children():
            if isinstance(part, SelfInitialising) and part.holds(module):
                part.initialise_module(module)
                return
        if isinstance(module, PublishedMixin) and module.published is not None:
            # It was built on the meta device, inside a model that is being loaded from a file which may lack it.
            if not any(getattr(parameter, "_is_hf_initialized", False) for parameter in module.parameters()):
                module.load_state_dict(module.published_state())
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

    def checked_frames(
        self, frames: Tensor, name: str, *, axes: Sequence[int] = (4,), any_size: bool = False
    ) -> Tensor:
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

    def _requested(self, name: str, value: bool | None) -> bool:
        """Return an option of `forward`, whose default is the configuration's."""
        return getattr(self.config, name) if value is None else value

    def _as_requested[Output: ModelOutput](self, output: Output, return_dict: bool | None) -> Output:
        """Return the output of `forward`, as a tuple if the caller or the configuration says so."""
        return output if self._requested("return_dict", return_dict) else cast(Output, output.to_tuple())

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

    def is_finetuned(self) -> bool:
        """Return whether the weights have been trained since they were loaded. Rounding them does not count."""
        parts = (self._replica_of or self)._modules
        return any(
            sample is not None and name in parts and differs_from_sample(parts[name], sample)
            for name, sample in self.loaded_state.samples.items()
        )

    def _replicate_for_data_parallel(self) -> Self:
        replica = super()._replicate_for_data_parallel()
        vars(replica)["_replica_of"] = self
        return replica
