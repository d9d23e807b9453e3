"""Model cards match the registry, attribute their numbers, and never overwrite hand-written text."""

import json
import re
from pathlib import Path

import pytest
import torch
from huggingface_hub import ModelCard
from locations import ROOT, SHARED
from tiny_networks import make_net_with_heads

from midway_hub import registry
from midway_hub.hub import WeightsNotFoundError
from midway_hub.models.config import MidwayConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.sharing import cards
from midway_hub.models.storage.sharing.cards import write_model_card
from midway_hub.registry import Measured, RegistryEntry, Reported, UnknownModelError, get_entry, list_models

CHECKOUT = ROOT / "model_cards"
RELEASED = [name for name in list_models() if get_entry(name).repo_id]


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "midway", "embed_dim": 384, "motion_dim": 192}))
    return tmp_path


def rows_below(card: str, heading: str) -> list[list[str]]:
    """The cells of the table below a heading."""
    lines = card[card.index(heading) :].split("\n| --- |", 1)[1].split("\n\n", 1)[0].splitlines()[1:]
    return [line.strip("| ").split(" | ") for line in lines]


def test_cards_match_registered_names() -> None:
    assert {card.stem for card in CHECKOUT.glob("*.md")} == set(list_models())


@pytest.mark.parametrize("name", list_models())
def test_card_matches_the_registry(name: str) -> None:
    card, entry = cards.card_of(name), get_entry(name)
    assert entry.summary in card
    facts = dict(rows_below(card, "## Facts"))
    assert {key.strip("`"): value.strip("`") for key, value in facts.items()}.items() >= {
        key: str(value) for key, value in entry.architecture.items()
    }.items()
    assert all(facts[f"{part} parameters"] == f"{count / 1e6:.2f} M" for part, count in entry.parameters.items())
    assert all(pin in card for pin in (entry.revision, entry.sha256, entry.filename) if pin)


@pytest.mark.parametrize("name", list_models())
def test_measured_numbers_name_their_command(name: str) -> None:
    if "Nothing yet." not in (card := cards.card_of(name)):
        assert all(
            command.startswith("`midway-hub ") for *_, command in rows_below(card, "## Measured by this project")
        )


def test_missing_card_is_generated_from_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = {"measured": {"flow": Measured("0.7", "evaluate")}, "reported": (Reported("mIoU", "40", "Table 1"),)}
    entry = RegistryEntry("theirs", "A test.", ("features",), {}, repo_id="me/net", licence="CC0-1.0", **numbers)
    monkeypatch.setitem(registry.lookup.ENTRIES, "theirs", entry)
    card = cards.card_of("theirs")
    assert ModelCard(card).data.to_dict()["license"] == "cc0-1.0"
    assert "| flow | 0.7 | `evaluate` |" in card
    assert "| mIoU | 40 | Table 1 |" in card


@pytest.mark.parametrize("name", list_models())
def test_header_is_valid_for_the_hub(name: str) -> None:
    entry = get_entry(name)
    data = ModelCard(cards.card_of(name)).data.to_dict()
    assert data["license"] == entry.licence.lower()
    assert data["library_name"] == "midway_hub"
    assert data["pipeline_tag"] == "image-feature-extraction"
    assert data.get("datasets", []) == list(entry.datasets)


@pytest.mark.parametrize("name", list_models())
def test_card_shows_how_to_load(name: str) -> None:
    card = cards.card_of(name)
    assert f'MidwayNetwork.from_pretrained("{name}")' in card
    assert f'"{get_entry(name).torch_hub}", source="local"' in card
    assert f'AutoModel.from_pretrained(resolve("{name}").directory)' in card


@pytest.mark.parametrize("name", RELEASED)
def test_authors_numbers_are_attributed(name: str) -> None:
    card = cards.card_of(name)
    assert "This project measured none of them." in card[card.index("## Reported by Hoang & Ren, arXiv 2510.05558") :]


@pytest.mark.parametrize("name", RELEASED)
@pytest.mark.skipif(not (SHARED / "spec").is_dir(), reason="needs a transcript of the paper's tables")
def test_reported_numbers_match_the_paper(name: str) -> None:
    paper = (SHARED / "spec" / "results.md").read_text(encoding="utf-8")
    for task, value, _ in rows_below(cards.card_of(name), "## Reported by"):
        assert value.replace(" ", "") in paper, task


@pytest.mark.parametrize("name", RELEASED)
def test_licence_names_the_authors(name: str) -> None:
    card = cards.card_of(name)
    assert "[CC-BY-4.0](https://creativecommons.org/licenses/by/4.0/)" in card
    assert "Hoang & Ren. Midway Network" in card
    assert "https://huggingface.co/agentic-learning-ai-lab/Midway-Network" in card


def test_untrained_checkpoint_warns_first() -> None:
    card = cards.card_of("midway_pico_untrained")
    assert "untrained" in ModelCard(card).data.to_dict()["tags"]
    assert card.index("**UNTRAINED.**") < card.index("## ")
    assert "Reported by" not in card


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("name", list_models())
def test_parameter_counts_match_the_network(name: str) -> None:
    entry = get_entry(name)
    with torch.device("meta"):
        net = MidwayNetwork(MidwayConfig(**entry.architecture))
    followers = {id(weight) for copy in net.dynamics.target_side() for weight in copy.parameters()}
    encoder = sum(weight.numel() for weight in net.encoder("student").parameters())
    dynamics = sum(weight.numel() for weight in net.dynamics.parameters() if id(weight) not in followers)
    stated = [count for part, count in entry.parameters.items() if not part.endswith("head")]
    assert stated == ([dynamics] if net.config.encoder else [encoder, dynamics])


@pytest.mark.whole
@pytest.mark.parametrize("name", list_models(task="flow"))
def test_head_parameter_counts_match_the_network(name: str) -> None:
    with torch.device("meta"):
        net = MidwayNetwork(MidwayConfig.from_pretrained(name))
    counted = {f"{task} head": sum(weight.numel() for weight in head.parameters()) for task, head in net.heads.items()}
    assert {part: count for part, count in get_entry(name).parameters.items() if part.endswith("head")} == counted


def test_unknown_name_has_no_card() -> None:
    with pytest.raises(UnknownModelError, match="Did you mean 'midway_vits_bdd100k'"):
        cards.card_of("midway_vits_bdd")


def test_saved_card_lists_the_architecture(saved: Path) -> None:
    text = write_model_card(saved).read_text()
    assert "| `embed_dim` | `384` |" in text
    assert ModelCard(text).data.to_dict()["library_name"] == "midway_hub"
    assert "license" not in ModelCard(text).data.to_dict()


def test_derived_network_credits_without_a_licence(saved: Path) -> None:
    text = write_model_card(saved, base="midway_vitb_bdd100k").read_text()
    assert ModelCard(text).data.license is None
    assert "Derived from `midway_vitb_bdd100k` (CC-BY-4.0): Hoang & Ren" in text


def test_converted_release_states_licence_and_origin(saved: Path) -> None:
    record = {"source": {"file": "midway-bdd-vit-s-ep300.pth", "sha256": "ab" * 32, "bytes": 1}}
    (saved / "conversion.json").write_text(json.dumps(record))
    text = write_model_card(saved).read_text()
    assert "Derived from `midway_vits_bdd100k`" in text
    assert f"Converted from `midway-bdd-vit-s-ep300.pth` (sha256 `{'ab' * 32}`)" in text


def test_handwritten_card_is_kept(saved: Path) -> None:
    (saved / "README.md").write_text("# Mine\n")
    assert write_model_card(saved).read_text() == "# Mine\n"


def test_marker_decides_whether_card_is_regenerated(saved: Path) -> None:
    card = write_model_card(saved)
    card.write_text(card.read_text() + "\nstale\n")
    assert "stale" not in write_model_card(saved).read_text()
    card.write_text(re.sub(r"<!-- Generated by midway_hub.*-->", "", card.read_text()) + "\nmine\n")
    assert write_model_card(saved).read_text().endswith("\nmine\n")


def test_folder_without_network_is_refused(tmp_path: Path) -> None:
    with pytest.raises(WeightsNotFoundError, match=r"no config\.json"):
        write_model_card(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_unknown_base_is_refused(saved: Path) -> None:
    with pytest.raises(UnknownModelError, match="no checkpoint named 'midway_none'"):
        write_model_card(saved, base="midway_none")


@pytest.mark.filterwarnings("ignore:Training the encoder")
@pytest.mark.parametrize("earlier", ["none", "generated", "of a run"])
def test_card_omits_heads_that_were_left_behind(earlier: str, tmp_path: Path) -> None:
    make_net_with_heads().save_pretrained(tmp_path)
    assert {"flow head", "segmentation head"} <= dict(rows_below(cards.generated_card(tmp_path), "## Arch")).keys()
    assert "finetuned" not in cards.generated_card(tmp_path)
    if earlier != "none":
        text = cards.generated_card(tmp_path) if earlier == "generated" else f"{cards.MARKER}\n# A run\n"
        (tmp_path / "README.md").write_text(text, encoding="utf-8")

    net = MidwayNetwork.from_pretrained(tmp_path).unfreeze_encoder(1)
    net.encoder().norm.weight.data += 0.1
    net.save_pretrained(tmp_path)
    card = (write_model_card(tmp_path) if earlier == "none" else tmp_path / "README.md").read_text(encoding="utf-8")
    assert "finetuned" in card
    assert {"flow head", "segmentation head"}.isdisjoint(dict(rows_below(card, "## Architecture")))
