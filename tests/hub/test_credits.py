"""Licence and credit travel with the weights."""

import json

import pytest
from hub_client import small_network
from hub_files import TINY, write
from huggingface_hub import ModelCard

from midway_hub import MidwayBackbone, MidwayNetwork
from midway_hub.hub.credits import Origin, find_origins, read_credits, write_credits
from midway_hub.models.storage.sharing.cards import MARKER, generated_card, write_model_card
from midway_hub.registry import config_of, get_entry

AUTHORS = find_origins("midway_vits_bdd100k")[0]


@pytest.fixture
def converted(tmp_path):
    """A folder like one that `midway-hub convert` makes of the authors' ViT-S."""
    folder = tmp_path / "converted"
    small_network(target_network="ema").save_pretrained(folder)
    return write(folder, {"conversion.json": b'{"source": {"file": "midway-bdd-vit-s-ep300.pth"}}'})


def finetuned(net):
    net.student.cls_token.data.add_(0.1)
    return net


def assert_credits_authors(card, licence="cc-by-4.0"):
    assert ModelCard(card).data.license == licence
    assert card.count("Hoang & Ren") == 1


@pytest.mark.parametrize(
    ("derive", "licence"),
    [
        (lambda folder: MidwayNetwork.from_pretrained(folder).with_shared_encoder(), None),
        (lambda folder: MidwayNetwork.from_pretrained(folder / "model.safetensors"), "cc-by-4.0"),
        (lambda folder: MidwayBackbone.from_pretrained(folder), "cc-by-4.0"),
        (lambda folder: finetuned(MidwayNetwork.from_pretrained(folder)), None),
    ],
    ids=["shared", "file", "backbone", "finetuned"],
)
def test_credit_survives_saving(converted, tmp_path, derive, licence):
    net = derive(converted)
    net.save_pretrained(tmp_path / "first")
    write_model_card(tmp_path / "first")
    type(net).from_pretrained(tmp_path / "first").save_pretrained(tmp_path / "second")
    assert find_origins(tmp_path / "second")[0] == AUTHORS
    assert_credits_authors(generated_card(tmp_path / "second"), licence)


def test_finetuning_in_place_drops_the_licence(converted):
    finetuned(MidwayNetwork.from_pretrained(converted)).save_pretrained(converted)
    assert_credits_authors(generated_card(converted), None)


def test_heads_are_credited(converted, tmp_path):
    net = MidwayNetwork.from_pretrained(converted, heads=["affine_flow_head"])
    assert [origin.name for origin in net.origins] == [AUTHORS.name, "affine_flow_head"]
    net.save_head("flow", tmp_path / "head")
    assert AUTHORS in read_credits(tmp_path / "head")


def test_other_weights_drop_the_credit(tmp_path):
    write_credits(tmp_path, [AUTHORS])
    small_network().save_pretrained(tmp_path)
    assert find_origins(tmp_path)[0].licence is None


@pytest.mark.parametrize(
    "files",
    [{"credits.json": b'{"origins": [3, {"name": []}]}'}, {"credits.json": b"{"}, {"README.md": b"---\n[\n---\n"}],
)
def test_damaged_records_are_ignored(tmp_path, files):
    assert find_origins(write(tmp_path / "net", TINY | files))[0] == Origin("net")


def test_card_describes_heads_and_encoder(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(config_of(get_entry("midway_dinov2"))))
    card = generated_card(tmp_path)
    assert "| flow head | " in card
    assert "| segmentation head | " in card
    assert "num_heads" not in card


@pytest.mark.parametrize("card", [None, f'{MARKER}\n# A run\n\nfrom_pretrained("path/to/this/folder")\n'])
@pytest.mark.whole
def test_pushed_card_gives_credit(hub, process, tmp_path, card):
    folder = write(tmp_path, TINY | ({"README.md": card.encode()} if card else {}))
    write_credits(folder, [AUTHORS])
    process.call("push_folder", str(folder), "me/net")
    pushed = hub.repos["me/net"].files()["README.md"].decode()
    assert "Hoang & Ren" in pushed
    assert 'from_pretrained("me/net")' in pushed


@pytest.mark.whole
def test_credit_survives_the_hub(hub, cache, converted):
    cache.process.call("push_folder", str(converted), "me/first")
    for source, target in (("me/first", "me/second"), ("me/second", "me/third")):
        cache.process.call("push_again", source, target, cache_dir=str(cache.folder))
    assert_credits_authors(hub.repos["me/third"].files()["README.md"].decode())
