"""The paper's chain on a few files in the real layouts: its table, and its validation during training."""

import contextlib
import re
import shutil
import signal
from pathlib import Path

import pytest
import torch
from paper_chain import SMALL, SMALL_CHAIN, assert_scores_equal_evaluate, write_datasets
from safetensors.torch import load_file
from training_runs import command, without_plots

from midway_hub import MidwayNetwork
from midway_hub.training.evaluation.loop import RecordMismatchError
from midway_hub.training.evaluation.probes.labels import open_probe_labels
from midway_hub.training.report.record import read_run
from midway_hub.training.report.results import Results
from midway_hub.training.runs.chain import configure, reproduce
from midway_hub.training.runs.chain_config import read_chain
from midway_hub.training.runs.chain_results import ChainResults

pytestmark = pytest.mark.whole


def run_chain(*arguments, out="out"):
    with without_plots():
        return command("reproduce", "midway_vits", *SMALL_CHAIN, *arguments, "-o", out)


@pytest.fixture(scope="module")
def finished_once(tmp_path_factory):
    """A folder with `data` and the chain's `out`, and what the command printed."""
    folder = tmp_path_factory.mktemp("paper")
    write_datasets(folder / "data")
    with contextlib.chdir(folder):
        code, printed, errors = run_chain("validation.every_steps=1", "evaluation.every_steps=1")
    assert code == 0, errors
    return folder, printed


@pytest.fixture
def finished(finished_once, tmp_path, monkeypatch):
    """Work in a copy, and return its scores."""
    monkeypatch.chdir(shutil.copytree(finished_once[0], tmp_path / "copy"))
    return values()


def values():
    return [score.value for score in Results.read(Path("out")).scores]


def remove_scores():
    for stage in ("segmentation", "flow", "both_heads"):
        shutil.rmtree(f"out/{stage}/scores")


def test_scores_equal_those_of_evaluate(finished_once):
    folder, printed = finished_once
    assert_scores_equal_evaluate(folder / "out", folder / "data", printed)


def test_table_has_the_papers_figures(finished):
    results = Results.read(Path("out"))
    assert [(score.stage, score.dataset, score.metric, score.paper) for score in results.scores] == [
        ("segmentation", "bdd100k/val", "miou", 39.7),
        ("segmentation", "bdd100k/val", "accuracy", 90.3),
        ("flow", "things/test1024/clean", "epe", 7.3),
        ("flow", "things/test1024/final", "epe", 6.8),
        ("flow", "sintel/subval/clean", "epe", 4.1),
        ("flow", "sintel/subval/final", "epe", 4.9),
        ("both_heads", "bdd100k/val", "miou", None),
        ("both_heads", "bdd100k/val", "accuracy", None),
    ]
    report = Path("out/report.html").read_text(encoding="utf-8")
    for score in results.scores:
        assert f"<td>{score.value:.2f}</td>" in report
        for export in ("export", f"{score.stage}/export"):
            assert f"| {' | '.join(score.cells())} |" in Path("out", export, "README.md").read_text(encoding="utf-8")
    assert "mIoU (%)" not in Path("out/flow/export/README.md").read_text(encoding="utf-8")


def small_chain(**changes):
    """Return the chain whose full size is the small one, as if the files were the whole datasets."""
    chain = read_chain("midway_vits")
    stages = []
    for stage in chain.stages:
        folder = Path("out", stage.name)
        scored = {score.dataset: score.samples for score in Results.read(Path("out")).scores}
        update = {
            "overrides": (*stage.overrides, *SMALL[stage.kind].split()),
            "samples": read_run(folder).derived[1]["value"],
            "benchmarks": [each.model_copy(update={"samples": scored[each.dataset]}) for each in stage.benchmarks],
        }
        stages.append(stage.model_copy(update=update | changes.get(stage.name, {})))
    return chain.model_copy(update={"stages": tuple(stages)})


def comparable_stages(chain, *overrides):
    chain, folders, _ = configure(chain, Path("out"), None, overrides)
    return {
        score.stage for score in ChainResults(chain, Path("out"), folders, None).results().scores if score.comparable
    }


def test_only_unchanged_stages_are_comparable(finished):
    assert comparable_stages(read_chain("midway_vits"), *SMALL_CHAIN) == set()

    chain = small_chain()
    assert comparable_stages(chain, "engine.devices=2", "data.workers=1") == {"segmentation", "flow"}
    assert comparable_stages(chain, "flow.steps=3") == {"segmentation"}
    assert comparable_stages(chain, "flow.evaluation.keep_best=flow/epe") == {"segmentation"}
    assert comparable_stages(chain, "pretrain.seed=1") == set()
    assert comparable_stages(small_chain(pretrain={"samples": 70_000})) == set()
    published = read_chain("midway_vits").stages[1].benchmarks
    assert comparable_stages(small_chain(segmentation={"benchmarks": published})) == {"flow"}

    # Up to 0.5, one process did not draw the samples of the authors' two
    state = Path("out/pretrain/checkpoints/step_2/engine.json")
    state.write_text(state.read_text().replace("counts_whole_batch", "unknown"))
    assert comparable_stages(chain) == set()


def test_probe_ignores_bdd100ks_other_files(finished):
    expected = open_probe_labels(Path("data/bdd100k"))
    shutil.copytree("data/bdd100k/images/10k/val", "data/bdd100k/images/10k/test")
    shutil.copytree("data/bdd100k/images/10k", "data/bdd100k/images/100k")
    shutil.copytree("data/bdd100k/labels/sem_seg/masks", "data/bdd100k/labels/drivable/masks")
    labels = open_probe_labels(Path("data/bdd100k"))
    assert (labels.checksum, labels.classes[0], len(labels.val)) == (expected.checksum, "road", 2)


def test_finished_chain_gains_its_table(finished):
    remove_scores()
    Path("out/results.json").write_text('{"scores": "mine"}')
    Path("out/report.html").write_text("mine")
    card = Path("out/export/README.md")
    expected = card.read_text(encoding="utf-8") + "my text\n"
    card.write_text(re.sub(r"(?s)<!-- results.*end of results -->\n\n", "", expected), encoding="utf-8")
    assert "## Results" not in card.read_text(encoding="utf-8")
    Path("out/flow/export/README.md").write_text("mine")
    weights = {file: file.stat().st_mtime_ns for file in Path("out").rglob("*.safetensors")}

    for _ in range(2):
        code, printed, errors = run_chain()
        assert (code, printed.count(": kept")) == (0, 4), errors
    assert values() == pytest.approx(finished)
    assert weights == {file: file.stat().st_mtime_ns for file in Path("out").rglob("*.safetensors")}
    assert {file.read_text() for file in Path("out.replaced").rglob("*.*")} == {'{"scores": "mine"}', "mine"}
    assert card.read_text(encoding="utf-8") == expected
    assert Path("out/flow/export/README.md").read_text() == "mine"


def test_datasets_may_be_deleted_afterwards(finished_once, finished, caplog):
    shutil.rmtree("out/flow/scores")
    out = Path("out").absolute()
    with contextlib.chdir(finished_once[0]):  # where the stages found their data
        Path("data").rename("elsewhere")
        code, printed, errors = run_chain(out=out)
        Path("elsewhere").rename("data")
    assert code == 0, errors
    assert values() == [*finished[:2], None, None, None, None, *finished[6:]]
    assert "not scored" in printed
    assert "data/sintel" in caplog.text + errors


def test_scores_of_other_weights_are_refused(finished):
    network = MidwayNetwork.from_pretrained("out/segmentation/export")
    next(network.segmentation_head.parameters()).data.add_(1)
    network.save_pretrained("out/segmentation/export")
    with pytest.raises(RecordMismatchError, match="bdd100k-val"):
        reproduce(read_chain("midway_vits"), Path("out"), overrides=SMALL_CHAIN)


@pytest.mark.parametrize(
    "overrides",
    [
        ("data.dataset=folder", "data.root=mine"),
        ("data.options.images=images/10k/train", "data.options.labels=labels/sem_seg/masks/train"),
    ],
)
def test_training_images_are_not_scored(finished, overrides):
    shutil.copytree("data/bdd100k/images/10k/train", "mine/images")
    shutil.copytree("data/bdd100k/labels/sem_seg/masks/train", "mine/labels")
    chain = read_chain("midway_vits")
    stage = chain.stages[1].model_copy(update={"start": None})
    overrides = [*SMALL["segmentation"].split(), "start.weights=out/pretrain/export", *overrides]
    with without_plots():
        reproduce(chain.model_copy(update={"stages": (stage,)}), Path("other"), overrides=overrides)
    assert [score.value for score in Results.read(Path("other")).scores] == [None, None]
    assert not read_run("other/segmentation").logged("evaluation/segmentation/miou")


def test_late_signal_postpones_the_scores(finished, monkeypatch):
    for folder in ("out/export", "out/both_heads/export", "out/both_heads/scores"):
        shutil.rmtree(folder)
    monkeypatch.setattr("midway_hub.training.runs.run.write_report", lambda _: signal.raise_signal(signal.SIGUSR1))
    assert run_chain()[0] == 75
    assert Path("out/both_heads/export").is_dir()
    assert values() == [*finished[:6], None, None]


def test_validation_changes_no_weight(finished):
    chain = read_chain("midway_vits")
    stages = tuple(stage.model_copy(update={"benchmarks": ()}) for stage in chain.stages[:3])
    overrides = [override for override in SMALL_CHAIN if not override.startswith("both_heads.")]
    overrides += ["validation.labels=null", "evaluation.every_steps=0"]
    with without_plots():
        reproduce(chain.model_copy(update={"stages": stages}), Path("never"), overrides=overrides)

    metrics = ("linear_probe/miou", "evaluation/segmentation/miou", "evaluation/flow/epe")
    for stage, metric in zip(stages, metrics, strict=True):
        folders = [Path(out, stage.name) for out in ("out", "never")]
        assert [list(read_run(folder).logged(metric)) for folder in folders] == [[0, 1, 2], []]
        weights = [load_file(folder / "export/model.safetensors") for folder in folders]
        torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.parametrize("folder", ["things/frames_finalpass/TEST", "bdd100k/images/10k/val"])
def test_scored_data_are_checked_first(finished, folder):
    shutil.rmtree(Path("data", folder))
    code, _, errors = run_chain(out="new")
    assert code == 1
    assert folder in errors
    assert not Path("new").exists()
