"""ONNX Runtime and OpenVINO are imported with their telemetry off."""

import builtins
import os

import pytest

from midway_hub._utils.telemetry import VARIABLES, disable_telemetry
from midway_hub.export.runtime import load


@pytest.fixture(autouse=True)
def _variables_unset(monkeypatch):
    monkeypatch.setattr(os, "environ", {name: value for name, value in os.environ.items() if name not in VARIABLES})


@pytest.mark.parametrize(
    ("file", "library", "variable"),
    [("part.onnx", "onnxruntime", "ORT_DISABLE_TELEMETRY"), ("part.xml", "openvino", "OPENVINO_TELEMETRY_OPTOUT")],
)
def test_opts_out_before_the_import(file, library, variable, tmp_path, monkeypatch):
    real_import = builtins.__import__

    def report_variable(name, *args, **kwargs):
        if name == library:
            raise ImportError(f"{variable}={os.environ.get(variable)}")
        return real_import(name, *args, **kwargs)

    (tmp_path / file).touch()
    monkeypatch.setattr(builtins, "__import__", report_variable)
    with pytest.raises(ImportError, match=f"{variable}=1"):
        load(tmp_path / file)


def test_int8_opts_out():
    from midway_hub.models.encoders.int8 import Int8Blocks

    Int8Blocks([])
    assert os.environ["ORT_DISABLE_TELEMETRY"] == "1"


def test_users_choice_is_kept():
    os.environ["ORT_DISABLE_TELEMETRY"] = "0"
    disable_telemetry()
    assert [os.environ[name] for name in VARIABLES] == ["0", "1"]
