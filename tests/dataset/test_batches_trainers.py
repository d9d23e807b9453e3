"""The example's model and data under the trainers of Lightning and transformers."""

import ast

import pytest
import torch
import torch.nn.functional as F
from extraction import make_video
from locations import ROOT
from tiny_networks import WARPING
from torch import nn
from torch.utils.data import DataLoader

import midway_hub as mh
from midway_hub.jobs.features import extract_features

pytestmark = pytest.mark.whole


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    root = tmp_path_factory.mktemp("trainers")
    for seed, (name, length) in enumerate({"a.mp4": 6, "b.mp4": 2}.items()):
        make_video(root / name, length, (32, 32), seed)
    (root / "labels.csv").write_text("path,label\na.mp4,wave\nb.mp4,jump\n")
    torch.manual_seed(0)
    net = mh.MidwayNetwork(mh.MidwayConfig(**WARPING | {"num_motion_tokens": 256, "motion_dim": 4})).eval()
    processor = net.image_processor.with_short_side(32)
    extract_features(net, root / "labels.csv", root / "features", motion=True, keep=["cls"], processor=processor)
    return mh.FeatureDataset(root / "features", 4, table=root / "labels.csv", drop_last=False)


@pytest.fixture
def classifier(data):
    tree = ast.parse((ROOT / "examples/train_on_features.py").read_text(encoding="utf-8"))
    tree.body = [
        node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom | ast.FunctionDef | ast.ClassDef)
    ]
    names = {}
    exec(compile(tree, "example", "exec"), names)
    return names["Classifier"](len(data.classes))


def assert_trains(model, train):
    before = model.head[-1].bias.clone()
    train()
    assert all(parameter.isfinite().all() for parameter in model.parameters())
    assert not torch.equal(model.head[-1].bias, before)


def test_lightning(data, classifier):
    import pytorch_lightning as lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = classifier

        def training_step(self, batch):
            return F.cross_entropy(self.model(batch["latents"], batch["mask"]), batch["label"])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(accelerator="cpu", max_steps=2, enable_checkpointing=False, **quiet)
    assert_trains(classifier, lambda: trainer.fit(Module(), DataLoader(data, 4, collate_fn=data.collate)))


def test_transformers(data, classifier, tmp_path):
    from transformers import Trainer, TrainingArguments

    class WithLoss(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = classifier

        def forward(self, latents, mask, label, **others):
            return {"loss": F.cross_entropy(self.model(latents, mask), label)}

    options = {"use_cpu": True, "report_to": "none", "save_strategy": "no", "remove_unused_columns": False}
    arguments = TrainingArguments(tmp_path, max_steps=2, **options)
    assert_trains(classifier, Trainer(WithLoss(), arguments, data_collator=data.collate, train_dataset=data).train)
