"""Loading and saving the models of this package, and attaching heads to them."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Self, cast

import torch
from safetensors.torch import save_file
from torch import Tensor

from midway_hub import hub, registry
from midway_hub._utils.files import some_of
from midway_hub._utils.warnings import warn_user
from midway_hub.hub.credits import Origin, merged, origins_of, write_credits
from midway_hub.hub.weight_files import PREPROCESSOR, replacing_checkpoint, weight_names
from midway_hub.models import load_options
from midway_hub.models.devices import checked_device, choose_device
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.published import PRECISIONS
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.global_state import quiet_loading, without_bars
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.layers.sampling import sample_weights
from midway_hub.models.load_report import LoadReport
from midway_hub.models.module import MidwayModule, default_processor
from midway_hub.models.own_classes import requested_classes, set_classes
from midway_hub.models.parts import Trunk, attach, read_heads, write_head
from midway_hub.models.precision import best_precision, explain_precision
from midway_hub.models.states import stored_form
from midway_hub.models.storage import upload
from midway_hub.models.storage.alignment import align
from midway_hub.models.storage.composition import record_head
from midway_hub.models.storage.external_encoders import (
    encoder_origins,
    encoder_provenance,
    encoder_tensors,
    load_stored_encoder,
)
from midway_hub.models.storage.resolving import resolve, resolve_part
from midway_hub.models.weight_checks import StoredWeights
from midway_hub.processing import read_processor
from midway_hub.registry import HeadSource

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

logger = logging.getLogger("midway_hub")


UPLOAD_OPTIONS = ("repo_id", "private", "revision", "commit_message", "commit_description", "create_pr", "tags", "base")
SAMPLED = 16  # values of each tensor that are kept at loading, to tell whether it has been trained since


class MidwayPreTrainedModel(MidwayModule):
    """Base of `MidwayNetwork` and `MidwayBackbone`: loading, saving, and attaching heads.

    Attributes:
        load_report: Where the weights were loaded from; None for a network that was built in memory.
        origins: The licensed checkpoints that the weights come from. They are saved with it, and credited on its card.
    """

    load_report: LoadReport | None = None
    origins: tuple[Origin, ...] = ()
    _loaded_samples: Mapping[str, Tensor] = MappingProxyType({})  # of the weights as they were loaded, by submodule
    _download_options: Mapping[str, Any] = MappingProxyType({})  # for default heads, which are loaded on first use
    _replica_of: Any = None  # in `nn.DataParallel`, whose replicas have no parameters of their own

    def _replicate_for_data_parallel(self) -> Self:
        replica = super()._replicate_for_data_parallel()
        vars(replica)["_replica_of"] = self
        return replica

    def _prepare_segmentation(self, classes: ClassSelection) -> None:
        """Apply the `classes` of `from_pretrained`."""
        if classes is not None:
            self._with_heads()._select_classes(classes)

    def _is_finetuned(self) -> bool:
        """Return whether a sample of the weights differs from the loaded ones by more than their precision."""
        samples = self._loaded_samples
        for name, part in (self._replica_of or self).named_children():
            loaded = samples.get("teacher" if name == "student" and getattr(self, "kept_teacher", False) else name)
            if loaded is not None:
                sample = sample_weights(part, SAMPLED)
                if not any(torch.equal(sample, loaded.to(dtype).float()) for dtype in PRECISIONS):
                    return True
        return False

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
                accepted: a short name such as `dinov2_small`, `timm:NAME` or `transformers:ID`.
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
                `num_labels`, `id2label` and `label2id` build an untrained segmentation head for these classes. A head
                that has exactly as many keeps its weights, and takes the names.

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
        """
        started = time.perf_counter()
        load_options.check_keywords(kwargs)
        sources = load_options.head_sources(heads)
        own_classes = requested_classes(kwargs)
        device = None if device is None else checked_device(device)
        precision = load_options.requested_precision(dtype, torch_dtype)
        target_device = device or (choose_device() if kwargs.get("device_map") else torch.device("cpu"))
        dtype = best_precision(target_device) if precision == "best" else precision
        if precision == "int8":
            if target_device.type != "cpu":
                raise ValueError(f"int8 runs only on the CPU, not on {target_device}; use dtype best, or device cpu")
            dtype = torch.float32
        output_loading_info = kwargs.pop("output_loading_info", False)
        access = {
            "cache_dir": cache_dir,
            "local_files_only": local_files_only,
            "token": kwargs.pop("token", None),
            "force_download": kwargs.pop("force_download", False),
        }

        # Load the network.
        if registry.is_encoder(pretrained_model_name_or_path):
            source = str(pretrained_model_name_or_path) + (f"@{revision}" if revision else "")
            load_options.check_encoder_keywords(source, kwargs)
            mapped_to = load_options.device_of_map(kwargs.pop("device_map", None))
            device = device or mapped_to
            model = cls._of_encoder(source, kwargs, access).eval()
            if dtype != "auto":
                model = model.to(getattr(torch, dtype) if isinstance(dtype, str) else dtype)
            resolved = encoder_provenance(model.config)
            info: dict[str, Any] = {key: set() for key in ("missing_keys", "unexpected_keys", "mismatched_keys")}
            info["error_msgs"] = []
        else:
            files = {name: kwargs.pop(name, None) for name in ("subfolder", "variant")}
            resolved = resolve(pretrained_model_name_or_path, revision=revision, **files, **access)
            model, info = cls._of_files(
                resolved,
                pretrained_model_name_or_path,
                *model_args,
                dtype=dtype,
                strict=strict,
                access=access,
                **kwargs,
            )

        # Attach heads while the weights that they are compared with are on the CPU.
        for head in sources:
            resolved = model._attach(head, resolve_part(head.name, **access), resolved)
        if device is not None:
            model = model.to(device)
        if precision == "int8":
            model._quantise()

        model._loaded_samples = {name: sample_weights(part, SAMPLED) for name, part in model.named_children()}
        model.load_report = LoadReport(
            source=resolved.source,
            directory=resolved.directory,
            commit=resolved.commit,
            sha256=resolved.sha256,
            dtype=model.dtype,
            precision=explain_precision(target_device) if precision == "best" else model.precision,
            missing=tuple(sorted(info["missing_keys"])),
            unexpected=tuple(sorted(info["unexpected_keys"])),
            seconds=time.perf_counter() - started,
            heads=resolved.heads,
            kind=resolved.kind,
            name=resolved.location or resolved.name,
        )
        if cache_dir is not None or local_files_only:
            model._download_options = {"cache_dir": cache_dir, "local_files_only": local_files_only}
        if own_classes is not None:
            set_classes(model._with_heads(), own_classes)
        model._prepare_segmentation(classes)
        return cast("Self", (model, info)) if output_loading_info else model

    @classmethod
    def _of_files(
        cls,
        resolved: hub.Resolved,
        name_or_path: str | Path,
        *model_args: Any,
        dtype: torch.dtype | str,
        strict: bool,
        access: Mapping[str, Any],
        ignore_mismatched_sizes: bool = False,
        **kwargs: Any,
    ) -> tuple[Self, dict[str, Any]]:
        """Load checked local files with transformers; return the network and transformers' loading information."""
        config, kwargs = load_options.read_configuration(resolved.directory, kwargs)
        config.check_numbers()
        file = hub.beside(resolved.directory, name_or_path)
        processor = read_processor(file, patch_size=config.patch_size) if file else default_processor(config)
        encoder = load_stored_encoder(config, resolved, access)  # first, so that a missing download fails at once

        shapes = load_options.renamed(resolved.shapes, kwargs.get("key_mapping"))
        stored = StoredWeights(shapes, resolved.source, strict, any_shapes=ignore_mismatched_sizes)
        with quiet_loading(), stored.expected(config):
            model, info = super().from_pretrained(
                str(resolved.directory),
                *model_args,
                config=config,
                dtype=dtype,
                variant=resolved.variant,
                use_safetensors=True,
                output_loading_info=True,
                ignore_mismatched_sizes=True,
                **kwargs,
            )
        if mismatched := sorted(key for key, *_ in info["mismatched_keys"]):
            logger.warning("newly initialised, because their stored shapes differ: %s", some_of(mismatched))

        if encoder is not None:  # `load_stored_encoder` has checked its keys
            for kind in ("missing_keys", "unexpected_keys"):
                info[kind] = {key for key in info[kind] if not key.startswith("student.")}

        align(model)
        model._weights_loaded(encoder)
        model._choose_attention()
        model.image_processor = processor
        model.origins = origins_of(resolved, name_or_path)
        return model, info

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

        Note:
            A head that was trained on a frozen encoder fits the checkpoint that its run started from. Flow finetuning
            keeps only one of the authors' two encoders, so attach such a head to `net.with_shared_encoder()`.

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
        directory = Path(save_directory).expanduser()
        write_head(net, task, directory)
        write_credits(directory, self.origins)

    def _attach(self, source: HeadSource, files: hub.Resolved, provenance: Any) -> Any:
        """Attach the heads of a source; return `provenance` (`Resolved`, `LoadReport` or None) with them added."""
        net = self._with_heads()
        heads = read_heads(source, files)
        attach(net, heads, Trunk.of_network(net))
        self.origins = merged(self.origins, origins_of(files, source.name))
        attached = {f"{head.task}_head": sample_weights(net.heads[head.task], SAMPLED) for head in heads}
        self._loaded_samples = {**self._loaded_samples, **attached}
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

        Attached heads are written with the rest, and the weights of an earlier save are replaced. An existing
        `preprocessor_config.json` is kept if the network has no processor of its own. A published encoder is left out
        while its weights are unchanged, unless `include_encoder` is set.

        Args:
            save_directory: The folder; it is created if necessary.
            is_main_process: Whether this process writes the files, in distributed training.
            state_dict: The tensors to save; default: the network's.
            push_to_hub: Also upload the folder, to the repository `repo_id`; default: the folder's name.
            max_shard_size: Largest size of one weight file, in bytes or such as `"2GB"`.
            variant: A name for these weights, such as `"fp16"` for `model.fp16.safetensors`; other variants are kept.
            token: Hugging Face access token for `push_to_hub`; default: the saved token.
            include_encoder: Also store a published encoder, so that the folder loads without a network or a cache.
            **kwargs: With `push_to_hub`, `repo_id` and the options of the method `push_to_hub`. Others are passed on to
                transformers.

        Raises:
            OSError: The folder cannot be written, or the upload fails.
            ValueError: `include_encoder` is set for an external encoder other than DINOv2-small and DINO ViT-S/16.
        """
        directory = Path(save_directory).expanduser()
        self._warn_of_unloadable_classifiers()
        pushing = {name: kwargs.pop(name) for name in UPLOAD_OPTIONS if name in kwargs}
        config, tensors = stored_form(self, state_dict)
        if include_encoder:
            tensors |= encoder_tensors(config, {**self.state_dict(), **(state_dict or {})})
        options = {"state_dict": dict(tensors), "max_shard_size": max_shard_size, "variant": variant, **kwargs}
        if self.config.encoder is not None:
            options.setdefault("save_original_format", False)  # else transformers renames the keys of its own models

        # With a distributed checkpoint, every process writes its own part of one folder.
        in_place = not is_main_process or kwargs.get("distributed_checkpoint")
        with nullcontext(directory) if in_place else replacing_checkpoint(directory, variant) as folder, without_bars():
            super().save_pretrained(folder, is_main_process=is_main_process, **options)
            if is_main_process and not tensors:  # transformers writes no file for a published encoder alone
                save_file({}, folder / weight_names(variant)[0], metadata={"format": "pt"})
            if is_main_process and config is not self.config:
                config.update({"dtype": self.config.dtype, "architectures": self.config.architectures})
                config.save_pretrained(folder)
        if not is_main_process:
            return

        if self._image_processor is not None or not (directory / PREPROCESSOR).is_file():
            self.image_processor.save_pretrained(directory)
        write_credits(directory, merged(self.origins, encoder_origins(config, tensors)))
        if push_to_hub:
            repo_id = pushing.pop("repo_id", None) or directory.resolve().name
            upload.push_saved(self, directory, repo_id, token=token, variant=variant, **pushing)

    def _warn_of_unloadable_classifiers(self) -> None:
        """Warn of an encoder's `head` that loading cannot rebuild from the shapes of its weights."""
        for name, part in self.named_children():
            head = getattr(part, "head", None) if isinstance(part, AnyEncoder) else None
            is_loadable = isinstance(part, MidwayEncoder) and type(head) is torch.nn.Linear
            if head is not None and head.state_dict() and not is_loadable:
                warn_user(
                    f"from_pretrained cannot rebuild {name}.head, a {type(head).__name__}. Keep your classifier beside "
                    "the network instead, or save both with torch.save(net.state_dict(), FILE)."
                )

    def push_to_hub(self, repo_id: str, **kwargs: Any) -> str:
        """Upload weights, configuration, processor and a model card that credits `origins`, in one commit.

        Args:
            repo_id: `"owner/name"` of a repository, or `"name"` for one of your own. It is created if necessary.
            **kwargs: For `midway_hub.checkpoints.push_to_hub`: `private`, `revision`, `commit_message`,
                `commit_description`, `create_pr`, `token`, `tags`, `max_shard_size`, `variant`, `base`, `processor`.

        Returns:
            The URL of the commit, or of the pull request.

        Raises:
            OSError: The Hub cannot be reached, or the token has no write access.
            ValueError: `repo_id` is invalid, or the network uses an external encoder that exists only on this machine.
        """
        return upload.push_to_hub(self, repo_id, **kwargs)

    def _weights_loaded(self, encoder: AnyEncoder | None) -> None:
        """Finish a network whose stored weights transformers has loaded."""
