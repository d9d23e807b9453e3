"""Write what users stored of a network, with the release that is imported: `python earlier_release.py FOLDER NAME`."""

import copy
import sys
from pathlib import Path

import torch
from torch import nn

from midway_hub import MidwayNetwork


def images(net):
    return torch.randn(1, 3, net.patch_size, 2 * net.patch_size, generator=torch.Generator().manual_seed(0))


def features(net):
    return net.encode(images(net)).last


def step(net, optimizer):
    optimizer.zero_grad()
    features(net)[:, 0].sum().backward()
    optimizer.step()


def write(folder, name):
    net = MidwayNetwork.from_pretrained(name)
    torch.save({"state": net.state_dict(), "features": features(net).detach()}, folder / "frozen.pt")
    torch.save(net, folder / "frozen_network.pt")

    # A probe, whose optimizer has all parameters of the model
    probe = nn.Sequential(copy.deepcopy(net), nn.Linear(2, 2))
    optimizer = torch.optim.Adam(probe.parameters())
    probe[1](torch.ones(2)).sum().backward()
    optimizer.step()
    torch.save({"state": probe.state_dict(), "optimizer": optimizer.state_dict()}, folder / "probe.pt")

    if hasattr(net, "unfreeze_encoder"):
        from peft import LoraConfig, get_peft_model

        adapted = get_peft_model(copy.deepcopy(net), LoraConfig(r=2, target_modules=["fc1"], init_lora_weights=False))
        adapted.save_pretrained(folder / "adapter", save_embedding_layers=False)  # PEFT would ask the Hub
        torch.save(features(adapted).detach(), folder / "adapter.pt")

    # The encoder is trained, and then trained on, to show what resuming must give
    for parameter in net.parameters():
        parameter.requires_grad = True
    optimizer = torch.optim.SGD(net.parameters(), lr=1e-4, momentum=0.9)
    step(net, optimizer)
    torch.save(net, folder / "trained_network.pt")
    trained = {"state": net.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save({**trained, "features": features(net).detach()}, folder / "trained.pt")
    if hasattr(net, "unfreeze_encoder"):
        net.save_pretrained(folder / "saved")
    step(net, optimizer)
    torch.save(features(net).detach(), folder / "resumed.pt")


if __name__ == "__main__":
    write(Path(sys.argv[1]), sys.argv[2])
