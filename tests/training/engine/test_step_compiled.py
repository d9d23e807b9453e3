"""How many graphs a compiled step has."""

from types import SimpleNamespace

import pytest
import torch
from engine_job import Job, TinyBatches, TinyTask
from tiny_networks import make_minimal_net
from torch._dynamo.utils import counters
from torch.nn.parallel import DistributedDataParallel

from midway_hub.training.engine.feed import Feed
from midway_hub.training.engine.processes import make_fabric
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.engine.settings import EngineSettings
from midway_hub.training.engine.step import OptimizerStep
from midway_hub.training.tasks import photometric_losses
from midway_hub.training.tasks.flow import FlowSettings, FlowTask

DPT = {"layer_dims": [4, 4, 4, 4], "feature_dim": 4}


@pytest.fixture(autouse=True)
def _nothing_compiled():
    torch.compiler.reset()
    counters.clear()
    yield
    torch.compiler.reset()


@pytest.mark.parametrize("is_divisible", [True, False])
def test_ddp_splits_the_graph_only_for_overlap(is_divisible, tmp_path, monkeypatch):
    graphs = []
    compile = torch.compile

    def counting_compile(module, **_):
        return compile(module, backend=lambda graph, _: graphs.append(graph) or graph)

    monkeypatch.setattr(torch, "compile", counting_compile)
    monkeypatch.setattr(DistributedDataParallel, "_active_ddp_module", SimpleNamespace(bucket_bytes_cap=2**20))
    job = Job(str(tmp_path), width=2**16, independent=is_divisible)  # DDP's first bucket has a megabyte
    engine, batches = EngineSettings(accelerator="cpu"), TinyBatches(job, rank=0, size=1, accumulate=1)
    run = SimpleNamespace(trainable=TinyTask(job), batches=batches, engine=engine, fabric=make_fabric(engine))
    stepper = OptimizerStep(run)
    stepper.wrap(True)
    assert stepper.take(0, Feed(batches, 0, 1), stop=False, save=False, read=False).good
    assert (len(graphs) == 1) == is_divisible


@pytest.mark.whole
def test_unsupervised_flow_compiles_once_per_phase(monkeypatch):
    monkeypatch.setattr(photometric_losses, "RADIUS", 1)  # the census transform takes long to trace
    length = RunLength(steps=100, steps_per_epoch=10, batch_size=1, visits_per_step=1)
    settings = FlowSettings(supervision="unsupervised")
    task = FlowTask(make_minimal_net(flow_head=DPT), settings, length)
    flow = torch.randn(2, 2, 32, 32)
    monkeypatch.setattr(task.network, "_estimate_bidirectional", lambda source, _: ([flow + source[:, :2]], None, {}))
    optimizer, compiled = task.make_optimizer(), torch.compile(task.network, backend="eager")
    batch = {"source": torch.randn(1, 3, 32, 32), "target": torch.randn(1, 3, 32, 32)}

    graphs = []
    for step in (0, 1, 30, 52, 55, 99):  # occlusions are masked from 20; self-supervision grows from 50 to 60
        task.schedule(optimizer, step)
        torch.manual_seed(step)
        losses = compiled(batch).losses
        graphs.append(counters["stats"]["unique_graphs"])
        torch.manual_seed(step)
        torch.testing.assert_close(losses, task.network(batch).losses)
    assert graphs == [1, 1, 1, 2, 2, 2]
