import csv
import json
import logging
import warnings

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from commands import run_cli
from hub_client import RemoteError
from huggingface_hub import ModelCard
from peft import LoraConfig, PeftModel, get_peft_model
from pretend_gpu import is_supported, pretend_gpu
from tiny_networks import WARPING, make_minimal_net
from transformers import AutoModelForVideoClassification, AutoVideoProcessor, Trainer, TrainingArguments, pipeline

import midway_hub as mh
from midway_hub.media.video.writer import write_video
from midway_hub.models.storage.sharing.upload import checkpoint_files

NAMES = {0: "down", 1: "up"}
SIZE = 32

pytestmark = pytest.mark.filterwarnings("ignore:Training the encoder", "ignore:.*pin_memory")


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory):
    """A network with two encoders and learned tokens, and one with a frozen encoder, warping dynamics and a head."""
    folder = tmp_path_factory.mktemp("checkpoints")
    make_minimal_net().save_pretrained(folder / "tokens")
    torch.manual_seed(0)
    head = {"name": "linear", "classes": ["sky", "road", "car"], "palette": [[0, 0, 0]] * 3, "layers": [-1]}
    mh.MidwayNetwork(mh.MidwayConfig(**WARPING, segmentation_head=head)).save_pretrained(folder / "warping")
    return folder


@pytest.fixture(scope="module")
def videos(tmp_path_factory):
    """Files by name, in which a square moves through a street. `long` has two sections, and `short` two frames."""
    folder = tmp_path_factory.mktemp("videos")
    with mh.open_video(mh.sample_clip()) as video:
        scene, texture = video.get_frames([40, 200])[:, 40:232:4, 200:392:4]
    frames = scene[None].repeat(12, 0)
    for time, frame in enumerate(frames):
        frame[2 * time : 2 * time + 20, 14:34] = texture[10:30, 10:30]
    clips = {"down": (frames, 8), "up": (frames[::-1], 8), "long": (frames, 2), "short": (frames[:2], 8)}
    for name, (clip, fps) in clips.items():
        write_video(folder / f"{name}.mp4", clip, fps=fps)
    return {name: str(folder / f"{name}.mp4") for name in clips}


@pytest.fixture
def model(checkpoints):
    return AutoModelForVideoClassification.from_pretrained(checkpoints / "warping", id2label=NAMES, num_frames=4)


def train(model, videos, folder, learning_rate=1e-3):
    processor = model.video_processor
    processor.size = SIZE

    def collate(labels):
        return {**processor([videos[NAMES[label]] for label in labels]), "labels": torch.tensor(labels)}

    arguments = TrainingArguments(
        folder, max_steps=4, learning_rate=learning_rate, save_strategy="no", use_cpu=True, disable_tqdm=True
    )
    Trainer(model, arguments, data_collator=collate, train_dataset=[0, 1]).train()
    return model.eval()


def probabilities(model, files):
    with torch.no_grad():
        return model(**model.video_processor(files)).logits.softmax(1).numpy()


def scores(results):
    return [[each["score"] for each in sorted(row, key=lambda each: each["label"])] for row in results]


@pytest.mark.whole
@pytest.mark.parametrize("name", ["tokens", "warping"])
def test_classifier_reads_the_clip_embedding(checkpoints, videos, name):
    model = AutoModelForVideoClassification.from_pretrained(checkpoints / name)
    model.classifier = torch.nn.Identity()
    files = [*videos.values()]
    with torch.no_grad():
        embeddings = model(**AutoVideoProcessor.from_pretrained(checkpoints / name, size=80)(files)).logits
    np.testing.assert_allclose(embeddings, mh.embed_clip(files, model=model, size=80, progress=False), atol=2e-3)


@pytest.mark.whole
def test_pipeline_and_classify_agree(model, videos, tmp_path, caplog):
    before = {key: value.clone() for key, value in model.state_dict().items()}
    train(model, videos, tmp_path).save_pretrained(tmp_path / "saved")
    changed = {key.split(".")[0] for key, value in model.state_dict().items() if not value.equal(before[key])}
    assert changed == {"classifier"}

    files = [*videos.values()]
    expected = probabilities(model, files)
    result = mh.classify(files, classifier=tmp_path / "saved", progress=False)
    assert (result.label[:2], result.classifier.size) == (["down", "up"], SIZE)
    np.testing.assert_allclose(result.probabilities, expected, atol=1e-3)

    logging.getLogger("transformers").addHandler(caplog.handler)
    try:
        classifier = pipeline("video-classification", model=str(tmp_path / "saved"), device="cpu")
    finally:
        logging.getLogger("transformers").removeHandler(caplog.handler)
    assert "not supported" not in caplog.text
    for batch_size in (1, 2):
        np.testing.assert_allclose(scores(classifier(files, batch_size=batch_size)), expected, atol=1e-3)

    options = ("--classifier", tmp_path / "saved", "-o", tmp_path / "classes.csv", "--json")
    printed = json.loads(run_cli("classify", videos["up"], *options).stdout)
    assert (printed["rows"][0]["label"], printed["accuracy"]) == ("up", None)


@pytest.mark.whole
@pytest.mark.parametrize("method", ["unfrozen", "lora"])
def test_finetuned_encoder_is_saved(model, checkpoints, videos, tmp_path, method):
    frames = model.video_processor(videos["short"])["pixel_values"][0, ..., :SIZE, :SIZE]
    features = model.encode(frames).cls
    files = [videos["down"], videos["up"]]
    if method == "lora":
        wrapped = get_peft_model(model, LoraConfig(target_modules=["qkv"], modules_to_save=["classifier"]))
        expected = probabilities(train(wrapped, videos, tmp_path), files)
        wrapped.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)  # PEFT would ask the Hub
        base = AutoModelForVideoClassification.from_pretrained(checkpoints / "warping", id2label=NAMES)
        base.video_processor = model.video_processor
        model = PeftModel.from_pretrained(base, tmp_path / "adapter").merge_and_unload()
    else:
        expected = probabilities(train(model.unfreeze_encoder(1), videos, tmp_path), files)
    assert not model.encode(frames).cls.allclose(features, atol=1e-4)

    model.save_pretrained(tmp_path / "saved")
    result = mh.classify(files, classifier=tmp_path / "saved", progress=False)
    assert result.label == ["down", "up"]
    np.testing.assert_allclose(result.probabilities, expected, atol=1e-3)


@pytest.mark.whole
@pytest.mark.parametrize("name", ["tokens", "warping"])
@pytest.mark.parametrize("precision", ["float32", "autocast", "bfloat16"])
def test_trainable_weights_get_finite_gradients(checkpoints, name, precision):
    dtype = "bfloat16" if precision == "bfloat16" else "float32"
    model = AutoModelForVideoClassification.from_pretrained(checkpoints / name, dtype=dtype).unfreeze_encoder(1).train()
    clips = torch.randn(3, 2, 3, SIZE, SIZE)
    clips[1] = clips[1, 0]  # a still clip
    clips[2] = 0
    with torch.autocast("cpu", enabled=precision == "autocast"):
        model(clips, labels=torch.tensor([0, 1, 1])).loss.backward()
    gradients = [weight.grad for weight in model.parameters() if weight.requires_grad]
    assert len(gradients) > 2
    assert all(each is not None and each.isfinite().all() and each.any() for each in gradients)


@pytest.mark.whole
@pytest.mark.skipif(not is_supported(), reason="needs a CUDA build of torch")
def test_step_on_a_gpu(model):
    clips = torch.randn(2, 2, 3, SIZE, SIZE)
    labels = torch.tensor([0, 1])
    expected = model(clips, labels=labels).loss.item()
    with pretend_gpu(like_mps=True):
        loss = model.to("cuda")(clips.cuda(), labels=labels.cuda()).loss
        model.train()(clips.cuda(), labels=labels.cuda()).loss.backward()
        assert loss.item() == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize(
    ("settings", "labels", "loss"),
    [
        ({"num_labels": 400}, [399], F.cross_entropy),
        ({"num_labels": 3}, [[1.0, 0.0, 1.0]], F.binary_cross_entropy_with_logits),
        ({"num_labels": 1}, [[2.5]], F.mse_loss),
        ({"num_labels": 2, "problem_type": "regression"}, [[2.5, -1.0]], F.mse_loss),
    ],
)
def test_loss_follows_the_problem_type(checkpoints, settings, labels, loss):
    model = AutoModelForVideoClassification.from_pretrained(checkpoints / "tokens", **settings)
    output = model(torch.randn(1, 2, 3, SIZE, SIZE), labels=torch.tensor(labels))
    torch.testing.assert_close(output.loss, loss(output.logits, torch.tensor(labels)))


@pytest.mark.parametrize("labels", [[1, 4], [[1], [4]]])
def test_regression_takes_integers(checkpoints, labels):
    model = AutoModelForVideoClassification.from_pretrained(checkpoints / "tokens", num_labels=1).train()
    for _ in range(2):  # the first step sets the problem type
        output = model(torch.randn(2, 2, 3, SIZE, SIZE), labels=torch.tensor(labels))
        output.loss.backward()
        torch.testing.assert_close(output.loss, F.mse_loss(output.logits[:, 0], torch.tensor([1.0, 4.0])))


def test_multi_label_probabilities_are_sigmoids(model, videos, tmp_path):
    model.video_processor = AutoVideoProcessor.from_pretrained("midway_pico", size=SIZE, num_frames=2)
    model.config.problem_type = "multi_label_classification"
    model.classifier.bias.data += 2
    model.save_pretrained(tmp_path / "saved")
    expected = model(**model.video_processor(videos["up"])).logits[0].sigmoid().detach()

    file = tmp_path / "classifier.safetensors"
    mh.classify(videos["up"], classifier=tmp_path / "saved", save_classifier=file, progress=False)
    result = mh.classify(videos["up"], classifier=file, progress=False)
    np.testing.assert_allclose(result.probabilities, expected, atol=1e-4)


def test_saved_folder_keeps_the_heads(model, tmp_path):
    model.config.id2label = {0: "fall", 1: "rise"}
    model.save_pretrained(tmp_path)
    assert AutoModelForVideoClassification.from_pretrained(tmp_path).config.label2id == {"fall": 0, "rise": 1}
    assert mh.MidwayNetwork.from_pretrained(tmp_path).config.label_names == ("sky", "road", "car")

    model.config.num_labels = 5
    with pytest.raises(ValueError, match="5 names"):
        model.save_pretrained(tmp_path)


def test_processor_saved_later_counts(model, tmp_path):
    model.save_pretrained(tmp_path)
    AutoVideoProcessor.from_pretrained(tmp_path, size=48, num_frames=6).save_pretrained(tmp_path)
    loaded = AutoModelForVideoClassification.from_pretrained(tmp_path)
    assert (loaded.config.num_frames, loaded.video_processor.size) == (6, 48)
    assert AutoModelForVideoClassification.from_pretrained(tmp_path, num_frames=3).video_processor.num_frames == 3

    AutoVideoProcessor.from_pretrained(tmp_path, image_mean=(0.25, 0.25, 0.25)).save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=r"0\.25"):
        AutoModelForVideoClassification.from_pretrained(tmp_path)


def test_adapter_keeps_its_processor(model, tmp_path):
    wrapped = get_peft_model(model, LoraConfig(target_modules=["qkv"], modules_to_save=["classifier"]))
    wrapped.save_pretrained(tmp_path, save_embedding_layers=False)
    AutoVideoProcessor.from_pretrained(model.name_or_path, size=48, num_frames=6).save_pretrained(tmp_path)
    for loader in (AutoModelForVideoClassification, type(model)):
        loaded = loader.from_pretrained(tmp_path, id2label=NAMES)
        assert (loaded.config.num_frames, loaded.video_processor.size) == (6, 48)
        assert loader.from_pretrained(tmp_path, id2label=NAMES, num_frames=10).config.num_frames == 10


@pytest.mark.parametrize("length", [3, 8])
def test_saving_warns_of_other_num_frames(model, tmp_path, length):
    for frames in (length, 2):
        model.train()(torch.randn(1, frames, 3, SIZE, SIZE))
    with pytest.warns(UserWarning, match=f"{length} frames"):
        model.save_pretrained(tmp_path)

    model.config.num_frames = length
    with warnings.catch_warnings(action="error", category=UserWarning):
        model.save_pretrained(tmp_path)


@pytest.mark.whole
def test_size_survives_the_hub(model, hub, cache, tmp_path):
    model.train()(torch.randn(1, 4, 3, 40, 40))
    model.save_pretrained(tmp_path / "saved")
    hub.put("org/gestures", {name: file.read_bytes() for name, file in checkpoint_files(tmp_path / "saved").items()})
    downloaded = cache.resolve("org/gestures")["directory"]
    assert AutoModelForVideoClassification.from_pretrained(downloaded).video_processor.size == 40


def test_pipeline_loads_registry_names(videos):
    options = {"id2label": NAMES, "num_frames": 2}
    classifier = pipeline("video-classification", model="midway_pico", model_kwargs=options, device="cpu")
    classifier.video_processor.size = SIZE
    assert {each["label"] for each in classifier(videos["up"])} == {"down", "up"}


def test_other_folders_are_refused(model, checkpoints, videos, tmp_path):
    with pytest.raises(ValueError, match="warping is not a saved video classifier"):
        mh.classify(videos["up"], classifier=checkpoints / "warping")
    model.config.problem_type = "regression"
    model.save_pretrained(tmp_path)
    with pytest.raises(ValueError, match="regression"):
        mh.classify(videos["up"], classifier=tmp_path)


@pytest.mark.parametrize("lengths", [[[2, 2]], [[1, 2]], [[0]], [3]])
def test_wrong_section_lengths(model, lengths):
    with pytest.raises(ValueError, match="section_lengths"):
        model(torch.randn(1, 3, 3, SIZE, SIZE), section_lengths=torch.tensor(lengths))


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("way", ["id2label", "config"])
@pytest.mark.parametrize("names", [["up", "down"], ["left", "down"], ["down", "left", "up"], ["fall", "rise"]])
def test_names_that_stay_keep_their_rows(model, tmp_path, names, way):
    clips = torch.randn(3, 4, 3, SIZE, SIZE)
    model.train()(clips)  # which sets the layer's mean
    model.classifier.bias.data += torch.tensor([1, 2])
    model.eval().save_pretrained(tmp_path)

    options = {"id2label": dict(enumerate(names))}
    if way == "config":
        options = {"config": mh.MidwayConfig.from_pretrained(tmp_path, **options)}
    loaded = AutoModelForVideoClassification.from_pretrained(tmp_path, **options)
    assert loaded.config.label_names == tuple(names)
    for name, logits in zip(names, loaded(clips).logits.T, strict=True):
        same = [logits.allclose(column, atol=1e-5) for column in model(clips).logits.T]
        assert same == [name in ("down", "fall"), name in ("up", "rise")]


def test_assigned_names_cannot_swap(model):
    model.config.id2label = {0: "up", 1: "down"}
    with pytest.raises(ValueError, match="id2label"):
        model(torch.randn(1, 2, 3, SIZE, SIZE))


@pytest.mark.whole
def test_earlier_problem_type(model, tmp_path):
    clips = torch.randn(1, 2, 3, SIZE, SIZE)
    model(clips, labels=torch.tensor([1]))
    model.save_pretrained(tmp_path)
    with pytest.raises(ValueError, match="single_label_classification"):
        AutoModelForVideoClassification.from_pretrained(tmp_path)(clips, labels=torch.ones(1, 2))

    for count, problem_type in (3, "multi_label_classification"), (1, "regression"):
        new = AutoModelForVideoClassification.from_pretrained(tmp_path, num_labels=count, ignore_mismatched_sizes=True)
        new(clips, labels=torch.ones(1, count))
        assert new.config.problem_type == problem_type
    assert mh.MidwayNetwork.from_pretrained(tmp_path).config.problem_type is None


@pytest.mark.whole
@pytest.mark.parametrize(("bias", "labels"), [([9, 9], ["down", "up"]), ([-9, 9], ["up"]), ([-9, -9], [])])
def test_several_labels_are_those_above_a_half(model, videos, tmp_path, bias, labels):
    model.video_processor = AutoVideoProcessor.from_pretrained("midway_pico", size=SIZE, num_frames=2)
    model.config.problem_type = "multi_label_classification"
    model.classifier.bias.data += torch.tensor(bias)
    model.save_pretrained(tmp_path / "saved")
    assert mh.classify(videos["short"], classifier=tmp_path / "saved", progress=False).label == labels
    assert mh.classify([videos["short"]] * 2, classifier=tmp_path / "saved", progress=False).label == [labels] * 2

    outputs = ("-o", tmp_path / "classes.csv", "-o", tmp_path / "captioned.mp4")
    table = run_cli("classify", videos["short"], "--classifier", tmp_path / "saved", *outputs).stdout
    assert table.count("100%") == len(labels)
    (row,) = csv.DictReader((tmp_path / "classes.csv").read_text(encoding="utf-8-sig").splitlines())
    assert row["label"] == "; ".join(labels)


@pytest.mark.whole
def test_pipeline_needs_the_adapters_settings(model, videos, tmp_path):
    model.video_processor = AutoVideoProcessor.from_pretrained(model.name_or_path, size=SIZE, num_frames=3)
    config = LoraConfig(target_modules=["qkv"], modules_to_save=["classifier"], init_lora_weights=False)
    get_peft_model(model, config).eval().save_pretrained(tmp_path, save_embedding_layers=False)

    def classify(**options):
        return pipeline("video-classification", model=str(tmp_path), device="cpu", **options)([videos["up"]])

    with pytest.raises(ValueError, match="id2label"):
        classify()
    with pytest.raises(ValueError, match="video_processor"):
        classify(model_kwargs={"id2label": NAMES})
    model.video_processor.save_pretrained(tmp_path)
    with pytest.raises(ValueError, match="video_processor="):
        classify(model_kwargs={"id2label": NAMES})
    results = classify(model_kwargs={"id2label": NAMES}, video_processor=str(tmp_path))
    np.testing.assert_allclose(scores(results), probabilities(model, [videos["up"]]), atol=1e-5)


def test_folder_has_a_card(model, tmp_path):
    model.save_pretrained(tmp_path)
    card = ModelCard.load(tmp_path / "README.md")
    assert (card.data.library_name, card.data.pipeline_tag) == ("midway_hub", "video-classification")
    assert "pip install" in card.text

    (tmp_path / "README.md").write_text("# Mine")
    model.save_pretrained(tmp_path)
    assert (tmp_path / "README.md").read_text() == "# Mine"


def test_saving_warns_of_oblong_frames(model, tmp_path):
    model.train()(torch.randn(1, 4, 3, SIZE, 2 * SIZE))
    with pytest.warns(UserWarning, match=f"{SIZE}x{SIZE}"):
        model.save_pretrained(tmp_path)


@pytest.mark.whole
def test_push_keeps_the_classifier(model, hub, process, tmp_path):
    model.save_pretrained(tmp_path / "saved")
    hub.put("me/gestures", {name: file.read_bytes() for name, file in checkpoint_files(tmp_path / "saved").items()})
    with pytest.raises(RemoteError, match="classifier"):
        process.call("push_again", "me/gestures", "me/gestures", cache_dir=str(tmp_path / "cache"), token="x")


@pytest.mark.whole
def test_adapter_on_the_hub_keeps_its_processor(model, hub, process, tmp_path):
    model.video_processor = AutoVideoProcessor.from_pretrained(model.name_or_path, size=48)
    model.add_adapter(LoraConfig(target_modules=["qkv"], modules_to_save=["classifier"]))
    model.save_pretrained(tmp_path)
    hub.put("org/adapter", {file.name: file.read_bytes() for file in tmp_path.iterdir()})
    code = (
        "import midway_hub, transformers\n"
        "model = transformers.AutoModelForVideoClassification.from_pretrained('org/adapter', num_labels=2)\n"
        "model.video_processor.save_pretrained('loaded')"
    )
    process.call("run_code", code, str(tmp_path))
    assert AutoVideoProcessor.from_pretrained(tmp_path / "loaded").size == 48
