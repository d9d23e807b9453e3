"""Keep ONNX Runtime and OpenVINO from sending usage statistics, which both do by default."""

import os

VARIABLES = ("ORT_DISABLE_TELEMETRY", "OPENVINO_TELEMETRY_OPTOUT")


def disable_telemetry() -> None:
    """Opt out, unless the user has set the variables. Call it before importing either library, which already sends."""
    for name in VARIABLES:
        os.environ.setdefault(name, "1")
