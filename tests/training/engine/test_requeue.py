"""Tests of a scheduler's signal outside the training loop."""

import signal
import socket

import pytest
from processes import Python, torchrun_environments

from midway_hub.training.engine.requeue import exit_on_signal


def test_handlers_are_restored():
    before = signal.getsignal(signal.SIGTERM)
    with exit_on_signal():
        assert signal.getsignal(signal.SIGTERM) != before
    assert signal.getsignal(signal.SIGTERM) == before


@pytest.mark.whole
def test_signal_ends_the_wait_for_other_ranks(tmp_path):
    line = ("-m", "midway_hub.training", "pretrain", "smoke", "engine.devices=2", "--run-dir", tmp_path / "run")
    environment = torchrun_environments(2)[0]
    process = Python(*line, env=environment)

    def is_listening() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", int(environment["MASTER_PORT"]))) == 0

    process.wait_until(is_listening)
    process.send_signal(signal.SIGUSR1)
    assert process.wait() == 75
