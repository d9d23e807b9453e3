"""Modules of earlier releases under their old names: programs written against them keep working.

Only this file knows them. A package that moved as a whole is one name: its modules are in the new one.
"""

import sys
import warnings
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

WAS: dict[str, str] = {
    "_utils.console": "_console training.report.text",
    "experimental.adaptation": "adaptation adaptation.{adapt,pairs} explore.adaptation",
    "analysis.coarse_flow": "analysis.{flow_scores,matching}",
    "analysis.pca": "analysis.{attention,trajectories}",
    "analysis.perturbation": "analysis.gates",
    "analysis.tangents": "analysis.linearised",
    "app.clips": "app.uploads",
    "app.figures": "app.{head_figures,pair}",
    "app.html": "app.{look,picker}",
    "app.page": "app.{context,controls,layout}",
    "app.pages": "training.report.tables",
    "app.session": "app.{networks,options,seat,work}",
    "app.tabs": "app.tabs.{camera,features,flow,heatmaps,segmentation,tracks}",
    "cli.analysis": "cli.{analysing,auditing} cli_analysis",
    "cli.commands": "cli.{describing,page} cli_app",
    "cli.adaptation": "cli.{adapting,exploring,fitting}",
    "cli.checkpoints": "cli.{describing,exploring,exporting} cli_app",
    "cli.features": "cli.files",
    "cli.flow": "cli.{dense,files} cli_dense",
    "cli.live": "cli.exploring",
    "cli.retrieval": "cli.{exploring,searching}",
    "cli.segmentation": "cli.{dense,exploring,files,propagating,segmenting} cli_dense cli_propagate",
    "cli.web": "cli.page cli_app",
    "cli.tracking": "cli_track",
    "export.runtime": "explore.exported exported exported.{about,running}",
    "export.writing": "explore.export exported.{parts,writing}",
    "experimental.fitting": "fitting explore.fitting",
    "experimental.fitting.field": "fitting.{flows,sampling}",
    "experimental.fitting.video": "fitting.{fitted,objective,run,settings,written}",
    "models.storage.authors": "hub.authors convert.{authors_architecture,authors_layout,authors_training}",
    "models.storage.cards": "hub.cards cards hub.{description,origin,push}",
    "hub.connection": "hub.{errors,network,patience,reach,watching}",
    "models.storage.convert": "hub.convert convert convert.{conversion,publish}",
    "hub.pickles": "convert.{archive,pickled_arrays,records,restricted_pickle}",
    "hub.resolution": "hub.{heads,local,named,preprocessor}",
    "checkpoints.verify": "hub.verify identity verify training.evaluation.weights",
    "hub.weight_files": "hub.checksums",
    "_utils.progress": "_progress apply.writing dense.folder_record",
    "inference": "apply dense extraction tracks",
    "_legacy.frame_sources": "inference._unpickling api.inputs",
    "inference.collecting": "api.collecting",
    "inference.comparison": "apply.comparison",
    "inference.feature_files": "apply.feature_files extraction.{spool,table}",
    "inference.features": "apply.embeddings",
    "inference.flow": "apply.{estimates,flow} dense.reach",
    "inference.functions": "api api.functions",
    "inference.inputs": "api.inputs",
    "inference.jobs.arrays": "apply.{extraction,runner} extraction.plan",
    "inference.jobs.features": "apply.features extraction.jobs",
    "inference.jobs.flow": "apply.{flow_files,flow_folder} dense.flow_folder",
    "inference.jobs.lerobot": "apply.lerobot",
    "inference.jobs.provenance": "apply.{provenance,runner} extraction.provenance",
    "inference.jobs.records": "apply.{jobs,runner,writing} dense.folder_record extraction.{processes,results}",
    "inference.jobs.runner": "apply.{jobs,runner} extraction.{processes,results}",
    "inference.jobs.segmentation": "apply.{label_files,label_folder} dense.label_folder",
    "inference.keyframes": "apply.keyframes",
    "inference.labels": "apply.{estimates,labels}",
    "inference.loading": "api.models",
    "inference.motion_files": "apply.motion_files",
    "inference.pictures": (
        "analysis_pictures analysis_pictures.{feature_files,feature_look,perturb_files,touch,trajectory_files} "
        "apply.pictures"
    ),
    "inference.queries": "api.queries",
    "inference.reliability": "apply.reliability",
    "inference.results": "api api.results",
    "inference.streaming": "apply.{estimates,streaming} streaming",
    "inference.writers": "apply.{flow_files,flow_outputs}",
    "media.clip": "apply.frames dense.clips",
    "media.outputs": "apply.writing dense.folder_record",
    "media.sources": "apply.sources dense.flow_sources",
    "media.video.images": "apply.frames dense.clips",
    "visualization.flow": "apply.{flow_colours,flow_files} dense.colour_scale",
    "visualization.labels": "apply.{label_files,label_outputs}",
    "visualization.tracks": "apply.tracks tracks.{drawing,files}",
    "_legacy.inference": (
        "inference.compat apply.{comparison,embeddings} "
        "apply dense extraction tracks "
        "apply.{estimates,flow,flow_files,flow_folder,flow_outputs,keyframes,label_files} "
        "apply.{label_folder,label_outputs,labels,propagation,tracks} "
        "dense.{flow_folder,label_folder,propagated_files,reach} tracks.{drawing,files}"
    ),
    "live": "explore.live",
    "live.recording": "live.{files,pictures}",
    "live.sources": "live.sharing",
    "live.watching": "live.{following,running}",
    "media.download": "fetch signatures url_cache",
    "media.drawing": "analysis_pictures.{axes,moment_sheets,overlays,sheets} drawing",
    "media.files": "file_names training.engine.{configuration,durable}",
    "media.finding": "extraction.lists frame_names",
    "media.flow": "flow_io",
    "media.flow.formats": "flow_io.{claims,field,files,flo,flo5,kitti_png,numpy_files,pfm}",
    "media.labels": "class_notes label_maps label_pictures",
    "media.picture_files": "picture_files",
    "media.video": "video",
    "media.video.container": "video.{filters,integrity,scan}",
    "media.video.other_readers": "video.{decord_reader,still_reader,torchcodec_reader}",
    "media.video.pyav_reader": "video.pyav_decoder",
    "media.video.reader": "video.{errors,index}",
    "models.auto": "encoders",
    "models.dynamics.warp": "models.warping",
    "models.encoders.config": "models.foreign",
    "models.encoders.conv": "encoders models.convolutional",
    "models.encoders.external": "models.{foreign,frozen}",
    "models.encoders.frozen": "models.{foreign,frozen}",
    "models.encoders.libraries": "models.{foreign,frozen}",
    "models.encoders.vit": "models.encoder",
    "models.heads.flow": "models.{correlation,flow} models.correlation.{estimation,head}",
    "models.heads.correlation": "models.correlation models.correlation.{estimation,head,layers,update}",
    "models.heads.dpt": "models.{dpt,flow}",
    "_legacy.heads.pyramid": "models.heads.pyramid models.correlation.pyramid",
    "models.heads.raft": "models.correlation.{head,raft}",
    "models.heads.segmentation": "models.segmentation",
    "models.heads.linear": "models.segmentation",
    "models.heads.upernet": "models.{segmentation,upernet}",
    "models.flow_inference": "models.flow models.correlation.estimation",
    "models.layers.blocks": "models.blocks",
    "models.layers.conv": "models.correlation.layers",
    "models.layers.correlation": "models.correlation.{head,layers,volume}",
    "models.layers.flow": "models.correlation.{estimation,sampling} models.occlusion",
    "models.layers.flow_losses": (
        "adaptation.losses explore.flow_losses models.flow_losses training.tasks.unsupervised_losses"
    ),
    "models.layers.lucas_kanade": "models.correlation.{polish,sampling}",
    "models.layers.positions": "models.encoder",
    "models.layers.rope": "models.rope",
    "models.windows": "models.tiling",
    "models.devices": "apply.runner extraction.processes devices models.compiled",
    "models.flow_peers": "flow_peers",
    "models.heads": "frozen_encoder heads",
    "models.pretrained": "sizes",
    "experimental.motion_masks": (
        "motion_masks explore.motion_masks motion_masks.{adapting,files,fits,loading,merging,pictures,segmenting} "
        "training.evaluation.motion.makers"
    ),
    "processing.arrays": "processing._tensors",
    "processing.frames": "processing.pictures",
    "processing.normalisation": "processing._tensors",
    "processing.processor": "processing.{checks,describe,settings}",
    "processing.validation": "processing._tensors",
    "retrieval.curation": "explore.curation search.curation",
    "retrieval.search": "explore.search search search.{building,index,queries,windows}",
    "tracking.flow_tracking": "analysis.flow_tracking",
    "tracking.frame_motion": "analysis.frame_motion",
    "tracking.moving_objects": "analysis.moving_objects",
    "tracking.online_tracker": "analysis.online_tracker",
    "tracking.patch_matching": "analysis.patch_matching",
    "tracking.patch_tracker": "analysis.{track_places,track_rules,tracker,tracking}",
    "tracking.point_candidates": "analysis.point_candidates",
    "tracking.point_features": "analysis.point_features",
    "tracking.point_filter": "analysis.point_filter",
    "tracking.point_network": "analysis.point_network",
    "tracking.point_options": "analysis.{track_options,tracker,tracking}",
    "tracking.points": "analysis.{track_places,tracker,tracking}",
    "tracking.propagation": (
        "analysis.{propagation,propagation_features,propagation_frames,propagation_keypoints,propagation_maps}"
    ),
    "tracking.propagation_protocols": "analysis.{propagation_pictures,propagation_protocols}",
    "tracking.queries": "analysis.queries",
    "tracking.tracks": "analysis.tracks",
    "training.commands.data": "training.commands.datasets",
    "training.commands.evaluating": (
        "training.commands.{evaluating_classification,evaluating_dynamics,evaluating_motion,evaluating_propagation,evaluating_tapvid}"
    ),
    "training.commands.running": "training.commands.results",
    "training.configuration.settings": (
        "training.{compat,settings} training.configuration.{compat,fields,spelling,typed}"
    ),
    "training.configuration.text": "training.configuration.{overrides,yaml_text}",
    "training.data.clip": "training.data.frame_pair training.data.sources.choose",
    "training.data.dataset": "training.data.{misses,payloads,quarantine}",
    "training.data.features": "training.data.features.{layout,source,writing}",
    "training.data.flow": (
        "training.data.flow.{check,datasets,mix,photographs,world} training.data.flow.readers.own "
        "training.data.segmentation.check"
    ),
    "training.data.flow.augment": "training.data.flow.{jitter,resample}",
    "training.data.flow.files": "training.data.flow.{flow_set,frames,pair_list,sample}",
    "training.data.flow.published": (
        "training.data.flow.{numbering,readers} "
        "training.data.flow.readers.{chairs,hd1k,kitti,middlebury,sintel,spring,tartanair,things,things_subset,viper}"
    ),
    "training.data.flow_provider": "training.data.flow_provider.{asked,crop,masks,settings}",
    "training.data.flow_provider.providers": "training.data.flow_provider.{cache,protocol}",
    "training.data.loader": "training.data.{ahead,reading,replay,worker}",
    "training.data.packs.forms": "training.data.packs.{jpeg_tar,reading,short_gop}",
    "training.data.packs.layout": "training.data.packs.{choice,errors,settings}",
    "training.data.packs.packing": "training.data.packs.{planning,shard,workers}",
    "training.data.packs.source": "training.data.packs.verification training.data.shards.remote_pack",
    "training.data.sampler": "training.data.{randomness,substitutes} training.data.shards.order",
    "training.data.segmentation.classes": "training.data.segmentation.{classes_ade20k,classes_street,encodings}",
    "training.data.segmentation.datasets": "training.data.segmentation.{check,files,folder,presets,sample,world}",
    "training.data.segmentation.histogram": "training.data.segmentation.mistakes",
    "training.data.segmentation.pipeline": "training.data.segmentation.{crop,photometric,resize}",
    "training.data.shards.addresses": "training.data.shards.secrets",
    "training.data.shards.reader": "training.data.shards.{listing,parquet,shelf}",
    "training.data.shards.remote": "training.data.shards.{cache,errors,transport}",
    "training.data.shards.source": "training.data.shards.{catalogue,hugging_face}",
    "training.data.sources.frames": "training.data.sources.{listing,places}",
    "training.data.sources.videos": "training.data.sources.listing",
    "training.data.supervised": "training.data.synthetic.examples",
    "training.data.synthetic.drawing": "training.data.synthetic.{draws,looks,motion,placement}",
    "training.data.synthetic.rendering": "training.data.synthetic.{effects,lens,render,view}",
    "training.data.synthetic.scenes": "training.data.synthetic.{known_motions,picture,tracks,truth,worlds}",
    "training.data.synthetic.settings": "training.data.synthetic.{checks,classes,presets}",
    "training.data.synthetic.source": "training.data.synthetic.mixture",
    "training.data.synthetic.surfaces": "training.data.synthetic.{atlas,silhouettes,structures,textures}",
    "training.data.views.draw": "training.data.views.{boxes,settings}",
    "training.data.views.transforms": "training.data.views.{apply,batched,blur,colour,normalise,picture,resize}",
    "training.data.walking_tours": "training.data.video_check training.walking_tours",
    "training.engine.checkpoint": "training.engine.best",
    "training.engine.loop": "training.engine.{incidents,probe,snapshots}",
    "training.engine.processes": "training.engine.interrupt",
    "training.engine.protocol": "training.engine.{plan,run_length} training.{plan,timeline}",
    "training.engine.run_directory": "training.engine.{lock,run_record,versions}",
    "training.engine.run_log": "training.engine.{collapse,metrics,progress}",
    "training.engine.settings": "training.engine.configuration",
    "training.engine.step": "training.engine.{averages,feed,guard,random_state}",
    "training.evaluation.audit.measure": "training.evaluation.audit.{audit,readout}",
    "training.evaluation.audit.page": "training.evaluation.audit.{pictures,tables,verdict}",
    "training.evaluation.audit.scenes": "training.evaluation.audit.observe",
    "training.evaluation.classification": "training.evaluation.classification.{evaluate,features,pictures,readouts}",
    "training.evaluation.dynamics": "training.evaluation.dynamics.{evaluate,pictures,readings,scores,tables,truth}",
    "training.evaluation.flow": (
        "training.evaluation.flow.{estimators,evaluate,metrics,networks,peers,pictures,tables} "
        "training.evaluation.probes"
    ),
    "training.evaluation.labelled_videos": "training.evaluation.propagation.{datasets,matfile,matlab,sequences}",
    "training.evaluation.loop": "training.evaluation.{items,pixels,records,tables}",
    "training.evaluation.motion": "training.evaluation.motion.{evaluate,makers,videos}",
    "training.evaluation.pretraining": (
        "training.probes.{coarse_flow,dense,held_out,labelled_folder,prediction,protocol,rank,readout,settings,suite}"
    ),
    "training.evaluation.propagation": (
        "training.evaluation.propagation.{encoders,evaluate,measure,tables,timm_encoders}"
    ),
    "training.evaluation.propagation_scores": "training.evaluation.propagation.{davis_scores,masks,pck}",
    "training.evaluation.segmentation": (
        "training.evaluation.probes training.evaluation.segmentation.{agreement,evaluate,metrics,pictures,tables}"
    ),
    "training.evaluation.tapvid": "training.evaluation.tapvid.{evaluate,metrics,pictures,tables,videos}",
    "training.evaluation.tapvid_data": "training.evaluation.tapvid.{files,world}",
    "training.evaluation.trackers": "training.evaluation.tapvid.{fitting,trackers}",
    "training.methods.baselines.backbone": "training.methods.backbone training.methods.batch_norm",
    "training.methods.base": "training.methods.registry",
    "training.methods.baselines.cmp": "training.methods.cmp training.methods.guides",
    "training.methods.baselines.densecl": "training.methods.densecl training.methods.queue",
    "training.methods.baselines.dynamo": "training.methods.dynamo training.methods.causal",
    "training.methods.baselines.flowe": "training.methods.flowe training.methods.affine",
    "training.methods.initial": "training.initial",
    "training.methods.losses": "training.losses training.methods.sinkhorn",
    "training.methods.optimization": (
        "training.methods.{continued,optimisation,schedules} training.schedules "
        "training.tasks.{optimisation,optimization}"
    ),
    "training.methods.baselines.poodle": "training.methods.poodle training.methods.subcrops",
    "training.methods.baselines.tcore": "training.methods.tcore training.methods.block_masks",
    "training.methods.teachers": "training.ema training.methods.{byol,centre,ema,head}",
    "training.recipes": "training.recipes.{paper,small}",
    "training.recipes.configuration": "training.config training.recipes.shown",
    "training.report.doctor": (
        "training.doctor training.doctor.{diagnosis,examine,forecast,machine,measure,step,summary}"
    ),
    "training.report.export": "training.export training.export.{card,command,joining,network}",
    "training.report.page": "training.report.{curves,naming,overview,svg}",
    "training.report.trace": "training.trace training.trace.{modules,step}",
    "training.runs.chain": "training.{initialise,reproduce} training.runs.initialise",
    "training.runs.finetuning": "training.tasks.running",
    "training.runs.preparation": "training.runs.feature_cache",
    "training.runs.pretraining": "training.{build,examination,pretraining} training.runs.{examination,parts}",
    "training.runs.pretraining_config": "training.{config,plan} training.runs.pretraining_plan",
    "training.runs.run": "training.kinds training.runs.{carry_out,kinds,sections}",
    "training.experimental.segmenting_motion": "training.runs.segmenting_motion training.report.sheets",
    "training.runs.submit": "training.submit",
    "training.runs.warm_start": "training.runs.{continuing,taking_over}",
    "training.tasks.base": "training.configuration.architecture training.tasks.{inheritance,start,start_settings}",
    "training.tasks.config": "training.tasks.plan",
    "training.tasks.data": "training.tasks.{flow_data,segmentation_data}",
    "training.tasks.flow": "training.tasks.{flow_losses,unsupervised_flow}",
    "training.experimental.motion": "training.tasks.motion training.tasks.{motion_config,motion_data}",
    "_utils.device_lock": "_device_lock",
    "_utils.iterators": "_iterators",
    "_utils.memory": "_memory",
    "_utils.parallel": "_parallel",
    "_utils.records": "_records",
    "_utils.auto_classes": "_transformers",
    "_utils.version": "_version",
    "_utils.warnings": "_warnings",
    "_utils.plugins": "plugins",
    "_utils.installation": "doctor",
    "media.samples": "samples",
    "experimental.motion_segmenter": "models.motion_segmenter",
    "_legacy.heads.affine": "models.heads.affine",
    "_legacy.heads.global_update": "models.heads.global_update",
    "training.methods.baselines.croco": "training.methods.croco",
    "training.methods.baselines.dora": "training.methods.dora",
    "training.methods.baselines.tdv": "training.methods.tdv",
    "models.storage.resolving": "hub.checkpoints",
    "models.storage.composition": "hub.composition",
    "models.storage.upload": "hub.upload",
    "checkpoints.prefetch": "hub.prefetch",
    "checkpoints.publishing": "hub.publishing",
}
"""Today's modules, and the old ones that are found there now, all below `midway_hub`; `a.{b,c}` is a.b and a.c."""

MOVED_NAMES: dict[str, dict[str, str]] = {
    "models.storage.cards": {
        "hub.credits": "origin_of origin_of_repository",
        "models.storage.upload": "push_folder push_to_hub",
    },
    "hub.resolution": {"models.storage.resolving": "resolve resolve_part"},
    "media.labels": {"segmentation.labels.prompts": "foreground_mask object_ids"},
    "models.auto": {"_legacy.inference": "load_default"},
    "models.devices": {
        "models.compilation": "as_written blocks compile_blocks",
        "models.precision": "RUN_IN best_precision checked_precision explain_precision native_bfloat16",
    },
    "models.dynamics": {"models.dynamics.attention": "Dynamics DynamicsLevel"},
    "models.encoders": {"models.auto": "load_encoder", "models.encoders.conv": "ConvConfig ConvNetwork"},
    "models.encoders.frozen": {"_legacy.frozen_encoder": "FrozenEncoder builtin_encoder"},
    "models.encoders.importing": {"_legacy.frozen_encoder": "ImportedEncoder", "models.encoders.vit": "RENAMES"},
    "models.heads": {
        "config": "PairDecoderConfig",
        "models.encoders.config": "FOLDER_OF_TIMMS FrozenEncoderConfig MAKERS UNTRAINED",
        "models.heads.base": "HeadConfig",
        "models.heads.correlation": "CorrelationHeadConfig",
        "models.heads.dpt": "FlowHeadConfig",
        "models.heads.flow": "AnyFlowHeadConfig MOST_UPDATES RecurrentHeadConfig",
        "_legacy.heads.pyramid": "PyramidHeadConfig",
        "models.heads.raft": "RaftHeadConfig",
        "models.heads.segmentation": "SegmentationHeadConfig",
        "models.rules": "Rule SWITCH between check is_number one_of several",
    },
    "experimental.motion_masks": {"_legacy.inference": "write_moving", "visualization.labels": "overlay_moving"},
    "models.layers": {"models.layers.rope": "RopeAttention RopeBlock grid_places rotated rotation"},
    "models.pretrained": {
        "hub.weight_files": "count_blocks",
        "models.weight_checks": "BLOCKS SHOWN_KEYS WeightsMismatchError check_keys contradictions",
    },
}
"""Modules that still exist, and where the names are that have left them."""

HOMES: dict[str, list[str]] = {}
for _home, _old_modules in WAS.items():
    for _old in _old_modules.split():
        _package, _, _names = _old.rstrip("}").rpartition("{")
        for _name in _names.split(","):
            HOMES.setdefault(_package + _name, []).append(f"midway_hub.{_home}")


class _Finder:
    """Finds old modules, before folders that hold nothing but their `__pycache__` pass for them."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        package, _, old = name.partition(".")
        if package == "midway_hub" and old not in HOMES and any(each.startswith(f"{old}.") for each in HOMES):
            spec = PathFinder.find_spec(name, path) or ModuleSpec(name, None, is_package=True)
            if spec.submodule_search_locations is None:
                spec.submodule_search_locations = []  # a module that was a package is asked for its old modules, too
            return spec
        runs = old.endswith(".__main__")  # python -m OLD
        old, inner = old.removesuffix(".__main__"), ""
        while package == "midway_hub" and old:
            if old in HOMES:
                homes = HOMES[old]
                same = [home + inner for home in homes if inner and _exists(home + inner)]
                return ModuleSpec(name, _Loader(same or homes), is_package=not runs) if same or not inner else None
            old, _, last = old.rpartition(".")
            inner = f".{last}{inner}"
        return None


def _exists(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # what should hold it is a module, no package
        return False


class _Loader(Loader):
    """Makes a module whose names are looked up in others."""

    def __init__(self, homes: list[str]) -> None:
        self.homes = homes

    def get_code(self, name: str) -> CodeType | None:
        spec = find_spec(self.homes[0])
        return spec.loader.get_code(spec.name)  # type: ignore[union-attr]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        homes = " and ".join(self.homes)
        warnings.warn(f"{module.__name__} has moved to {homes}", DeprecationWarning, stacklevel=2)

        def find(name: str) -> Any:
            if name == "__all__" and all(hasattr(home, name) for home in map(import_module, self.homes)):
                return [each for home in map(import_module, self.homes) for each in home.__all__]
            is_old_module = f"{module.__name__}.{name}".removeprefix("midway_hub.") in HOMES
            if not name.startswith("__"):
                for home in map(import_module, self.homes):
                    if hasattr(home, name) and not (is_old_module and isinstance(getattr(home, name), ModuleType)):
                        return getattr(home, name)
            if is_old_module:
                return import_module(f"{module.__name__}.{name}")
            raise AttributeError(f"{module.__name__} has moved to {homes}, which has no {name!r}")

        module.__getattr__ = find  # type: ignore[method-assign]
        parent, _, child = module.__name__.rpartition(".")
        if child in vars(sys.modules[parent]):
            sys.modules[parent].__class__ = _Parent


class _Parent(ModuleType):
    """A module with a function, say, by the name of an old submodule, which importing that must not replace."""

    def __setattr__(self, name: str, value: Any) -> None:
        if not (name in vars(self) and isinstance(value, ModuleType) and isinstance(value.__loader__, _Loader)):
            super().__setattr__(name, value)


def moved_names(module: str) -> Callable[[str], Any]:
    """Return the `__getattr__` of a module in `MOVED_NAMES`."""

    def find(name: str) -> Any:
        for home, names in MOVED_NAMES[module.removeprefix("midway_hub.")].items():
            if name in names.split():
                return getattr(import_module(f"midway_hub.{home}"), name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def serve_old_names() -> None:
    sys.meta_path.insert(0, _Finder)  # type: ignore[arg-type]
