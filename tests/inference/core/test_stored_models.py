"""Continuing with the model of stored results."""

import json
from unittest.mock import Mock

import numpy as np
import pytest

from midway_hub.inference.core import stored_models
from midway_hub.inference.core.models import model_for
from midway_hub.inference.core.stored_models import StoredModel, model_of_files, model_of_record
from midway_hub.registry import FIRST_RELEASE, FLOW_MODEL, TOY_MODEL
from midway_hub.training.evaluation.objects import model_of_results


@pytest.mark.parametrize("value", [None, 3, [1], {"auxiliary": [], "a": {"weights": 1}}])
def test_other_shapes_record_nothing(value, tmp_path):
    file = tmp_path / "configuration.json"
    for identity in (value, {"network": {"config": {"flow_head": value}}}):
        file.write_text(json.dumps({"model": value, "request": value, "measured": value, "identity": identity}))
        assert model_of_record(file) is None
        assert model_of_record(file, has_other_head=True).name == FIRST_RELEASE.full_model
        assert model_of_results(tmp_path) is None
    np.savez(tmp_path / "a.npz", metadata=json.dumps(value))
    assert model_of_files([tmp_path / "a.npz"]) is None


@pytest.mark.parametrize("error", [TypeError, AttributeError])
def test_a_bug_is_not_damage(error, tmp_path, monkeypatch):
    monkeypatch.setattr(stored_models, "read_json", Mock(side_effect=error))
    with pytest.raises(error):
        model_of_record(tmp_path / "flow.json")


@pytest.mark.whole
@pytest.mark.parametrize(
    ("model", "stored", "count"),
    [
        (None, StoredModel(TOY_MODEL), 1),
        (None, StoredModel(matches=lambda net: net.load_report.name == TOY_MODEL), 1),
        (TOY_MODEL, StoredModel(TOY_MODEL), 0),
        (None, StoredModel(FLOW_MODEL), 0),
    ],
)
def test_an_unnamed_toy_warns_once(model, stored, count):
    messages = []
    model_for(model, stored, warn=messages.append)
    assert [TOY_MODEL in message and "midway_dinov2" in message for message in messages] == [True] * count
