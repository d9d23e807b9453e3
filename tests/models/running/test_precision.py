"""Which precision counts as fast on which processor."""

import pytest
import torch
from commands import run_cli
from tiny_networks import make_minimal_net
from video_clips import write_clip

from midway_hub.models.running import precision
from midway_hub.models.running.precision import avoid_emulated_precision, best_precision

XEON = "vendor_id\t: GenuineIntel\nflags\t: avx512f avx512_bf16 avx512_fp16"


@pytest.fixture
def cpuinfo(tmp_path, monkeypatch):
    monkeypatch.setattr(precision, "CPU_FACTS", tmp_path / "cpuinfo")
    return precision.CPU_FACTS


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (XEON, torch.float32),
        (f"{XEON} amx_bf16", torch.bfloat16),
        ("vendor_id\t: AuthenticAMD\nflags\t: avx512f avx512_bf16", torch.bfloat16),
        ("vendor_id\t: AuthenticAMD\nflags\t: avx2", torch.float32),
        ("Features\t: asimdhp bf16\nCPU implementer\t: 0x41", torch.bfloat16),
    ],
    ids=["Intel", "Intel with AMX", "AMD", "older AMD", "Arm"],
)
def test_bfloat16_needs_amx_on_intel(cpuinfo, text, expected):
    cpuinfo.write_text(text)
    assert best_precision("cpu") == expected
    net = make_minimal_net().bfloat16()
    with avoid_emulated_precision(net):
        assert net.dtype == expected


@pytest.mark.whole
def test_folder_begun_in_bfloat16_names_its_precision(cpuinfo, tmp_path):
    write_clip(tmp_path / "a.mp4", 2)
    command = ("features", tmp_path / "a.mp4", "-o", tmp_path / "out", "-m", "midway_pico", "--size", 32, "--dtype")
    cpuinfo.write_text(f"{XEON} amx_bf16")
    assert run_cli(*command, "best").exit_code == 0

    cpuinfo.write_text(XEON)
    refused = run_cli(*command, "best")
    assert refused.exit_code == 1
    assert "bfloat16" in refused.stderr
    assert run_cli(*command, "bfloat16").exit_code == 0
