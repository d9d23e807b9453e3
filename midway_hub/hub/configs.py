"""Find the configuration of a checkpoint by any name or path that `from_pretrained` accepts."""

import os
from pathlib import Path
from typing import Any

from midway_hub import registry
from midway_hub.hub.repository import Repository
from midway_hub.hub.sources import locate
from midway_hub.hub.weight_files import with_absolute_encoder

LABEL_KEYWORDS = ("num_labels", "id2label", "label2id")


class ConfigLookupMixin:
    """Lets a configuration class of transformers open registry names, encoders and `.safetensors` files."""

    @classmethod
    def get_config_dict(
        cls, pretrained_model_name_or_path: str | os.PathLike[str], **kwargs: Any
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Read a configuration as transformers does, or from the registry.

        Args:
            pretrained_model_name_or_path: As for `MidwayNetwork.from_pretrained`; or a `config.json`.
            **kwargs: Passed on to transformers.

        Returns:
            The configuration's values, and the keywords that were not used.
        """
        access = {name: kwargs[name] for name in ("cache_dir", "local_files_only", "token") if name in kwargs}
        if registry.is_encoder(pretrained_model_name_or_path):  # only its own library knows its shape
            from transformers import CONFIG_MAPPING, MODEL_MAPPING

            net = MODEL_MAPPING[CONFIG_MAPPING["midway"]].from_pretrained(str(pretrained_model_name_or_path), **access)
            return net.config.to_dict(), kwargs

        source: Any = locate(
            pretrained_model_name_or_path, kwargs.pop("revision", None), kwargs.get("subfolder") or "", **access
        )
        if isinstance(source, registry.RegistryEntry):
            if not source.bundled or source.base is not None or source.head_only:
                values = registry.config_of(source)
                return {key: value for key, value in values.items() if key not in LABEL_KEYWORDS}, kwargs
            source = registry.bundled_folder(source)
        elif isinstance(source, Repository):
            source, kwargs["revision"] = source.repo_id, source.revision
        else:
            source = source.parent if source.suffix == ".safetensors" else source
            kwargs.pop("subfolder", None)

        try:
            values, unused = super().get_config_dict(source, **kwargs)  # type: ignore[misc]
        except RecursionError:
            raise ValueError(f"the configuration of {source} is nested too deeply") from None
        return with_absolute_encoder(values, Path(source, kwargs.get("subfolder") or "")), unused

    @classmethod
    def from_dict(cls, config_dict: dict[str, Any], **kwargs: Any) -> Any:
        """Make a configuration as transformers does. `LABEL_KEYWORDS` count as unused, since a model needs them too."""
        if kwargs.get("name_or_path"):  # from `AutoConfig`, which reads the file itself
            config_dict = with_absolute_encoder(config_dict, Path(kwargs["name_or_path"]))
        result = super().from_dict(config_dict, **kwargs)  # type: ignore[misc]
        if not kwargs.get("return_unused_kwargs"):
            return result
        config, unused = result
        return config, unused | {name: kwargs[name] for name in LABEL_KEYWORDS if name in kwargs}
