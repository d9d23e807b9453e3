"""Tests of exporting a run as a loadable network with a model card."""

import shlex
import shutil

import pytest
import safetensors.torch
import torch
from huggingface_hub import ModelCard
from markdown_it import MarkdownIt
from run_folders import CONFIG, write_run
from tiny_networks import MINIMAL, TINY

from midway_hub import MidwayNetwork
from midway_hub.checkpoints.verify import verify
from midway_hub.hub.credits import Origin, find_origins, write_credits
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.storage.sharing.cards import MARKER, generated_card
from midway_hub.training.engine.checkpoint import Checkpoint, Checkpoints
from midway_hub.training.engine.protocol import Run, RunLength
from midway_hub.training.engine.settings import EngineSettings
from midway_hub.training.methods import make_method
from midway_hub.training.report import write_report
from midway_hub.training.report.export import ExportError, export_run, reproduction_command, write_card
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.run import write_origin
from midway_hub.training.tasks.base import ContinuedSettings, StartSettings

SMALL = {**TINY, **MINIMAL}


def build(config):
    """Make the method of a saved configuration, as the commands do."""
    torch.manual_seed(config["seed"])
    run_length = RunLength(steps=100, steps_per_epoch=50, batch_size=20, visits_per_step=4)
    head = {"prototypes": 16, "hidden": 8, "bottleneck": 8}
    settings = {"warmup_epochs": 1, "head": head}
    return make_method(config["method"]["name"], settings, SMALL, run_length)


def checkpoints_of(folder):
    run = Run()
    run.directory, run.engine = folder, EngineSettings(keep_last=10)
    return Checkpoints(run, {})


def checkpointed(folder, *, steps=(50, 100), method="midway"):
    """A run with checkpoints of a method whose weights say which step they are of."""
    run = write_run(folder, config={**CONFIG, "method": {"name": method}})
    trainable = build({"seed": 0, "method": {"name": method}})
    checkpoints = checkpoints_of(run)
    for step in steps:
        with torch.no_grad():
            trainable.network.model.teacher.cls_token.fill_(step / 100)
        checkpoints.save(Checkpoint(step, trainable.network.state_dict(), {}, {}, []))
    return run, trainable


@pytest.fixture(scope="module")
def a_run(tmp_path_factory):
    """A finished run of `midway`, not to be changed."""
    return checkpointed(tmp_path_factory.mktemp("runs") / "run")


@pytest.fixture(scope="module")
def newest(a_run, tmp_path_factory):
    """What is exported by default."""
    out = tmp_path_factory.mktemp("exports") / "newest"
    return export_run(a_run[0], out, build=build, licence="cc-by-4.0")


@pytest.fixture(scope="module")
def earlier(a_run, tmp_path_factory):
    """An earlier step, in half precision, into a folder that is there and empty."""
    return export_run(a_run[0], tmp_path_factory.mktemp("earlier"), build=build, step=50, dtype="float16")


def holds_weights_of(out, trainable):
    """Whether an exported folder holds exactly a method's weights."""
    stored, wanted = MidwayNetwork.from_pretrained(out).state_dict(), trainable.network.model.state_dict()
    return stored.keys() == wanted.keys() and all(torch.equal(value, wanted[key]) for key, value in stored.items())


def step_of(out):
    return 100 * MidwayNetwork.from_pretrained(out).teacher.cls_token.mean().item()


@pytest.mark.whole
def test_exported_weights_match_the_checkpoint(a_run, newest):
    assert holds_weights_of(newest, a_run[1])
    assert MidwayNetwork.from_pretrained(newest).config.drop_path_rate == 0
    assert MidwayImageProcessor.from_pretrained(newest).multiple == 16


def test_missing_best_weights_are_explained(a_run, tmp_path):
    run, _ = a_run
    for folder in (run / "checkpoints").iterdir():
        assert (folder / "engine.json").is_file()
    with pytest.raises(ExportError, match=r"no best weights.*evaluation\.keep_best=flow/epe"):
        export_run(run, tmp_path / "out", build=build, best=True)
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_dino_exports_an_encoder_without_dynamics(tmp_path):
    run, trainable = checkpointed(tmp_path / "run", method="dino")
    out = export_run(run, tmp_path / "out", build=build)
    assert holds_weights_of(out, trainable)
    assert MidwayNetwork.from_pretrained(out).config.dynamics is False


@pytest.mark.whole
def test_exported_folder_passes_every_check(newest, earlier):
    checks = [*verify(newest), *verify(earlier)]
    assert [check.name for check in checks if check.passed is not True] == []
    assert "golden outputs" in [check.name for check in checks]


def test_default_step_is_the_newest(newest, earlier):
    assert step_of(newest) == 100
    assert step_of(earlier) == 50


@pytest.mark.whole
def test_corrupt_newest_checkpoint_is_skipped(tmp_path):
    run, _ = checkpointed(tmp_path / "run")
    weights = run / "checkpoints" / "step_100" / "network.safetensors"
    weights.write_bytes(weights.read_bytes()[:-100])
    before = sorted(path.relative_to(run) for path in run.rglob("*"))
    assert step_of(export_run(run, tmp_path / "out", build=build)) == 50
    assert sorted(path.relative_to(run) for path in run.rglob("*")) == before


def test_weights_have_the_requested_dtype(newest, earlier):
    for out, dtype in ((newest, torch.float32), (earlier, torch.float16)):
        stored = safetensors.torch.load_file(out / "model.safetensors")
        assert {tensor.dtype for tensor in stored.values()} == {dtype}


def test_card_describes_the_run(newest):
    card = (newest / "README.md").read_text()
    assert "\nlicense: cc-by-4.0\n" in card.split("---")[1]
    assert MARKER in card
    for fact in (
        "# newest\n",
        "| recipe | paper/bdd_vits |",
        "| optimizer steps | 100 of 100 |",
        "| frame pairs seen | 2,000 |",
        "| devices | 2 x cpu (x86_64) |",
        "| training hours | 0.01 |",  # 100 steps of 0.5 s
        "| quirks of the released code | clip_student_only |",
        "| items | 70 |",
        "| rejected files | 1 |",
        "| dynamics_8 | 1 | 100 |",
        "| probe/coarse_flow/level_8/epe | 3.25 | 100 |",
        "| torch | 2.15.0 |",
        "| embed_dim | 48 |",
    ):
        assert fact in card, fact
    assert "Intermediate checkpoint" not in card
    assert "learning_rate" not in card


def test_card_of_an_intermediate_checkpoint(earlier):
    card = (earlier / "README.md").read_text()
    assert "after 50 of 100 steps" in card
    assert "| dynamics_8 | 1.25 | 50 |" in card
    assert "coarse_flow" not in card
    assert "No licence was stated" in card
    assert "license:" not in card


def test_command_lists_recipe_overrides(tmp_path):
    from midway_hub.training.runs.pretraining_config import load_config

    overrides = ["seed=3", "data.source=videos", "data.path=/home/somebody/clips", "views.global_area=[0.5, 1.0]"]
    config = load_config("smoke", overrides).to_dict()
    command = reproduction_command(read_run(write_run(tmp_path / "run", config=config)), load_config)
    words = shlex.split(command)
    assert words[:5] == ["python", "-m", "midway_hub.training", "pretrain", "smoke"]
    assert sorted(words[5:]) == ["data.path=PATH", "data.source=videos", "seed=3", "views.global_area=[0.5, 1.0]"]
    assert load_config("smoke", words[5:]).views == load_config("smoke", overrides).views


def test_command_hides_folders_in_lists(tmp_path):
    from midway_hub.training.runs.finetuning import FlowFinetuning

    parts = "data.parts=[{name: chairs/train, root: /home/somebody/chairs}]"
    config = FlowFinetuning.load("paper/flow_vits", [parts]).to_dict()
    command = reproduction_command(read_run(write_run(tmp_path / "run", config=config)), FlowFinetuning.load)
    assert "PATH/chairs" in command
    assert "somebody" not in command


def test_command_keeps_class_ids(tmp_path):
    from midway_hub.training.runs.finetuning import SegmentationFinetuning

    overrides = ["data.root=/home/somebody/labels", "data.options.classes=[/m/01g317, /m/0k4j]"]
    config = SegmentationFinetuning.load("nano/segmentation", overrides).to_dict()
    command = reproduction_command(read_run(write_run(tmp_path / "run", config=config)), SegmentationFinetuning.load)
    assert 'data.options.classes=["/m/01g317", "/m/0k4j"]' in shlex.split(command)
    assert "somebody" not in command


def test_command_falls_back_to_run_config(tmp_path):
    record = read_run(write_run(tmp_path / "run", config={**CONFIG, "recipe": "gone.yaml"}))
    assert (
        reproduction_command(record) == "python -m midway_hub.training pretrain config.yaml  # from the run directory"
    )


def test_card_escapes_table_cells(newest, tmp_path):
    data = {"fingerprint": {"kind": "a|b\nc"}, "rejected": []}
    record = read_run(write_run(tmp_path / "run", data=data))
    shutil.copy(newest / "config.json", tmp_path)
    card = write_card(tmp_path, record, step=100, licence=None, name="net", command="train").read_text()
    assert "| kind | a\\|b c |" in card


def uploaded_card(export, folder):
    """The card that `push_to_hub` generates for a loaded export."""
    MidwayNetwork.from_pretrained(export).save_pretrained(folder)
    return ModelCard(generated_card(folder))


@pytest.mark.parametrize("licence", [None, "mit"])
def test_export_remembers_its_start(licence, tmp_path):
    run, _ = checkpointed(tmp_path / "run", steps=(100,))
    write_origin(run, ContinuedSettings(weights="midway_pico"))
    export = export_run(run, tmp_path / "export", build=build, licence=licence)
    assert find_origins("midway_pico")[0] in MidwayNetwork.from_pretrained(export).origins
    card = uploaded_card(export, tmp_path / "upload")
    assert card.data.license == licence
    assert "`midway_pico` (Apache-2.0)" in card.text


def test_run_records_all_that_its_start_credits(newest, tmp_path):
    start = shutil.copytree(newest, tmp_path / "start")
    earlier = [find_origins("midway_pico")[0], Origin("theirs", licence="CC-BY-NC-4.0")]
    write_credits(start, earlier)
    run = write_run(tmp_path / "run")
    write_origin(run, StartSettings(weights=str(start), head="affine_flow_head"))
    assert read_run(run).origins == [
        Origin("start", licence="cc-by-4.0"),
        *earlier,
        find_origins("affine_flow_head")[0],
    ]


def test_run_of_an_earlier_release_has_its_base(tmp_path):
    run = write_run(tmp_path / "run")
    (run / "origin.json").write_text('{"name": "theirs", "repo_id": null, "licence": "MIT", "citation": null}')
    assert read_run(run).origins == [Origin("theirs", licence="MIT")]


def test_card_credits_the_initial_weights(newest, tmp_path):
    released = find_origins("midway_vits_bdd100k")[0]
    run = write_run(tmp_path / "run")
    write_origin(run, ContinuedSettings(weights=released.name))
    shutil.copy(newest / "config.json", tmp_path)
    card = write_card(tmp_path, read_run(run), step=100, licence=None, name="net", command="train").read_text()
    assert f"base_model: {released.repo_id}\n" in card.split("---")[1]
    assert "license:" not in card
    assert "`midway_vits_bdd100k` (CC-BY-4.0): Hoang & Ren" in card
    assert (find_origins(tmp_path)[0].licence, find_origins(tmp_path)[0].citation) == (
        released.licence,
        released.citation,
    )
    write_origin(run, ContinuedSettings(weights=str(tmp_path / "gone")))  # a resumed run, whose start is gone
    assert read_run(run).origin["name"] == released.name


def test_non_empty_output_folder_is_rejected(a_run, tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "mine.txt").write_text("mine")
    with pytest.raises(FileExistsError, match=r"out .*not empty.*another folder"):
        export_run(a_run[0], tmp_path / "out", build=build)
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["mine.txt"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"step": 7}, r"step 7.*\[50, 100\]"),
        ({"build": lambda config: build({**config, "method": {"name": "dino"}})}, r"not match.*config.yaml"),
    ],
)
def test_failed_export_leaves_no_files(a_run, tmp_path, changes, message):
    with pytest.raises(ExportError, match=message):
        export_run(a_run[0], tmp_path / "out", **{"build": build, **changes})
    assert list(tmp_path.iterdir()) == []


def test_run_without_checkpoint_is_rejected(tmp_path):
    with pytest.raises(ExportError, match="has no complete checkpoint"):
        export_run(write_run(tmp_path / "run"), tmp_path / "out", build=build)


def test_non_finite_weights_are_rejected(tmp_path):
    run, trainable = checkpointed(tmp_path / "run", steps=())
    with torch.no_grad():
        trainable.network.model.student.cls_token.fill_(float("nan"))
    checkpoints = checkpoints_of(run)
    checkpoints.save(Checkpoint(100, trainable.network.state_dict(), {}, {}, []))
    with pytest.raises(ExportError, match=r"not finite: student\.cls_token; export an earlier step"):
        export_run(run, tmp_path / "out", build=build)
    assert not (tmp_path / "out").exists()


def test_failed_verification_leaves_no_files(a_run, tmp_path, monkeypatch):
    from midway_hub.training.report import export

    def save_other_golden(net, folder):
        shutil.copy(folder / "model.safetensors", folder / "golden.safetensors")

    monkeypatch.setattr(export, "save_golden", save_other_golden)
    with pytest.raises(ExportError, match="failed verification: golden outputs"):
        export_run(a_run[0], tmp_path / "out", build=build)
    assert list(tmp_path.iterdir()) == []


def test_unknown_dtype_is_rejected(a_run, tmp_path):
    with pytest.raises(ValueError, match="one of float32, float16, bfloat16, got 'int8'"):
        export_run(a_run[0], tmp_path / "out", build=build, dtype="int8")


@pytest.mark.whole
def test_markup_in_names_is_escaped(newest, tmp_path):
    markup = "`<i>a</i>"
    run = write_run(tmp_path / "run", config={**CONFIG, "recipe": markup, "start": {"weights": "`<i>b"}})
    shutil.copy(newest / "config.json", tmp_path)
    best = {"name": markup, "value": 1.0}
    card = write_card(
        tmp_path, read_run(run), step=100, licence=markup, name=markup, command=f"```\n{markup}", best=best
    )
    body = card.read_text().split("---\n", 2)[2]
    for page in (MarkdownIt().enable("table").render(body), write_report(run).read_text()):
        assert "<i>" not in page
        assert "`&lt;i&gt;a&lt;/i&gt;" in page
