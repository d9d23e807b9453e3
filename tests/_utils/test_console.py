"""What every command shares: errors and interruptions are a line, paths begin at home, progress stays off stdout."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import typer
from commands import invoke
from processes import Python

from midway_hub._utils import console
from midway_hub.media.samples import sample_clip

SAMPLE = str(sample_clip())


def app_of(function):
    app = typer.Typer()
    console.command(app)(function)
    return app


def test_an_interruption_is_one_line_and_code_130():
    def work() -> None:
        raise KeyboardInterrupt

    ran = invoke(app_of(work))
    assert ran.exit_code == 130
    assert ran.stderr.count("\n") == 1
    assert "interrupted" in ran.stderr


def test_an_interruption_outside_a_command_is_one_line_and_code_130(capsys):
    def interrupted():
        raise KeyboardInterrupt

    with pytest.raises(SystemExit) as caught:
        console.run(interrupted)
    assert caught.value.code == 130
    assert capsys.readouterr().err == "error: interrupted\n"


@pytest.mark.slow
def test_ctrl_c_ends_a_training_command_without_a_traceback(tmp_path):
    line = "-m midway_hub.training evaluate dynamics --dataset world --scenes 9999 -m midway_pico"
    process = Python(*line.split(), cwd=tmp_path)
    process.wait_until(lambda: " elapsed" in process.stderr)
    process.send_signal(signal.SIGINT)
    assert process.wait() in (130, -signal.SIGINT), process.stderr
    assert "interrupted" in process.stderr
    assert "Traceback" not in process.stdout + process.stderr


@pytest.mark.whole
def test_ctrl_c_ends_a_command_without_a_traceback(tmp_path):
    command = [Path(sys.executable).with_name("midway-hub"), "flow", SAMPLE, "-o", "x.mp4"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    started = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=tmp_path, env=environment
    )
    for line in started.stderr:  # the first line of progress
        if " elapsed" in line:
            break
    started.send_signal(signal.SIGINT)
    out, err = started.communicate(timeout=120)
    assert started.returncode in (130, -signal.SIGINT), err
    assert "interrupted" in err
    assert "Traceback" not in out + err


def test_paths_begin_at_home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    seen = []

    def work(out: Path = Path()) -> None:
        seen.append(out)

    for given in ("~", "~/x", "x"):
        assert invoke(app_of(work), "--out", given).exit_code == 0
    assert seen == [tmp_path, tmp_path / "x", Path("x")]


def test_a_slow_command_leaves_stdout_to_its_json(monkeypatch):
    monkeypatch.setattr("midway_hub._utils.progress.FIRST", 0.0)

    def work() -> None:
        with console.step_bars() as bars:
            bars("frames", 1, 2)
            time.sleep(0.01)
        console.print_json({"done": 2})

    ran = invoke(app_of(work))
    assert json.loads(ran.stdout) == {"done": 2}
    assert "frames: 1 of 2" in ran.stderr
