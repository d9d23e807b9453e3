"""Finding, listing and reading local and remote shards, including damaged shards and failing servers."""

import pickle
import socket
import tarfile
from pathlib import Path

import numpy as np
import pytest
from shard_server import jpeg, serving, serving_s3, write_shards, write_tar
from video_clips import number_of, write_clip

from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.packs import PackSettings, pack
from midway_hub.training.data.packs.source import PackSource
from midway_hub.training.data.sampler import mixed_order
from midway_hub.training.data.settings import DataSettings, GapSettings
from midway_hub.training.data.shards import remote
from midway_hub.training.data.shards.addresses import expanded, redacted
from midway_hub.training.data.shards.reader import Member, group_samples, list_tar
from midway_hub.training.data.shards.source import find_shards
from midway_hub.training.data.sources import build_source

SHARDS, VIDEOS = 4, 3
GAP = {"frames": [2, 4]}


@pytest.fixture(scope="module")
def shards(tmp_path_factory) -> Path:
    """Four shards of three videos, whose frames spell which they are."""
    return write_shards(tmp_path_factory.mktemp("shards"), SHARDS, VIDEOS)


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch):
    monkeypatch.setattr(remote, "FIRST_WAIT", 0.01)


@pytest.fixture
def opened(tmp_path):
    """Open a source with a cache of its own."""

    def open_it(path, source="webdataset", **options):
        settings = {"max_rejected": 0.5, "retries": 1, "cache": tmp_path / "cache", "gap": GAP, **options}
        return build_source(DataSettings(source=source, path=str(path), **settings))

    return open_it


def numbers(source) -> list[tuple[int, ...]]:
    """The frames that every item gives for a generator of its own."""
    clips = (source.clips(item, 1, np.random.default_rng(item))[0] for item in range(len(source)))
    return [tuple(map(number_of, clip.pictures)) for clip in clips]


# -- what is named -------------------------------------------------------------------------------------------------


def test_find_shards_expands_patterns_and_lists(shards, tmp_path):
    all_of_them = [str(shards / f"{number:02d}.tar") for number in range(SHARDS)]
    (tmp_path / "list.txt").write_text(f"# mine\n{shards}/{{00..02}}.tar\nhttps://host/x.tar?key=$KEY\n")
    assert find_shards(str(shards)) == all_of_them
    assert find_shards(f"{shards}/{{00..03}}.tar") == all_of_them
    assert find_shards(f"{shards}/00.tar::{shards}/{{02,03}}.tar") == [all_of_them[place] for place in (0, 2, 3)]
    assert find_shards(str(tmp_path / "list.txt")) == [*all_of_them[:3], "https://host/x.tar?key=$KEY"]
    assert find_shards("pipe:cat {a,b}.tar") == ["pipe:cat a.tar", "pipe:cat b.tar"]
    assert find_shards("s3://bucket/${USER}/{0..1}.tar") == ["s3://bucket/${USER}/0.tar", "s3://bucket/${USER}/1.tar"]


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ("https://me:pw@host/a.tar?token=abc&part=1", "https://me:REMOVED@host/a.tar?token=REMOVED&part=REMOVED"),
        ("https://host/a.tar?token=$TOKEN", "https://host/a.tar?token=$TOKEN"),
        ("pipe:curl -H 'Authorization: Bearer abc' https://host/a.tar", "pipe:curl -H REMOVED https://host/a.tar"),
        ('pipe:curl -H "$HEADER" https://host/a.tar', 'pipe:curl -H "$HEADER" https://host/a.tar'),
        ("403, url='http://host/x?X-Amz-Signature=abc'", "403, url='http://host/x?X-Amz-Signature=REMOVED'"),
        ("s3://bucket/{000..031}.tar", "s3://bucket/{000..031}.tar"),
    ],
)
def test_secrets_are_redacted(given, told):
    assert redacted(given) == told


def test_redacted_address_cannot_be_expanded(monkeypatch):
    settings = DataSettings(source="webdataset", path="https://host/a.tar?token=abc")
    written = settings.model_dump(mode="json")["path"]
    assert written == "https://host/a.tar?token=REMOVED"
    with pytest.raises(ValueError, match=r"without its credentials.*data.path"):
        expanded(written)
    monkeypatch.setenv("TOKEN", "abc")
    assert expanded("https://host/a.tar?token=$TOKEN") == "https://host/a.tar?token=abc"


# -- what is in a shard ----------------------------------------------------------------------------------------------


def members(*names: str) -> list[Member]:
    return [Member(name, 1000 * place, 10) for place, name in enumerate(names)]


@pytest.mark.parametrize(
    ("names", "videos"),
    [
        (["a.mp4", "a.json", "b.webm", "__meta__.mp4"], {"a.mp4": 1, "b.webm": 1}),
        (["a.left.mp4", "a.right.mp4"], {"a.left.mp4": 1, "a.right.mp4": 1}),
        (["a.mp4", "a.jpg", "b.mp4", "b.jpg"], {"a.mp4": 1, "b.mp4": 1}),  # thumbnails
        (["x/a.0.jpg", "x/a.1.jpg", "x/a.10.jpg", "x/a.txt", "x/b.0.png", "x/b.1.png"], {"x/a": 3, "x/b": 2}),
        (["v1/0.jpg", "v1/1.jpg", "v2/0.jpg", "v2/1.jpg", "v2/2.jpg"], {"v1": 2, "v2": 3}),
        (["day/clip.mp4/000000.jpg", "day/clip.mp4/000003.jpg"], {"day/clip.mp4": 2}),  # a pack's
        (["a.txt", "b.json", "one.jpg"], {}),
    ],
)
def test_members_are_grouped_into_videos(names, videos):
    assert {sample.name: len(sample.members) for sample in group_samples(members(*names))} == videos


def test_compatible_with_webdataset_package(shards, opened, tmp_path):
    webdataset = pytest.importorskip("webdataset")
    theirs = [sample["mp4"] for sample in webdataset.WebDataset(str(shards / "00.tar"), shardshuffle=False)]
    with webdataset.TarWriter(str(tmp_path / "theirs.tar")) as writer:
        for place, video in enumerate(theirs):
            writer.write({"__key__": f"clip{place}", "mp4": video, "txt": "a street"})
    assert numbers(opened(tmp_path / "theirs.tar")) == numbers(opened(shards / "00.tar"))


def test_pack_is_readable_as_webdataset(tmp_path, opened):
    webdataset = pytest.importorskip("webdataset")
    write_clip(tmp_path / "clip.mp4", 30)
    pack(tmp_path / "clip.mp4", tmp_path / "pack", PackSettings(processes=1))
    tar = tmp_path / "pack" / "shards" / "00000.tar"
    samples = list(webdataset.WebDataset(str(tar), shardshuffle=False).decode("rgb8"))
    assert [(sample["__key__"], number_of(sample["jpg"])) for sample in samples] == [
        (f"clip.mp4/{number:06d}", number) for number in range(30)
    ]
    as_pack, as_shards = PackSource(tmp_path / "pack", GapSettings(**GAP)), opened(tmp_path / "pack")
    assert numbers(as_pack) == numbers(as_shards)


def test_frame_times_come_from_names(tmp_path, opened):
    write_tar(tmp_path / "a.tar", {f"clip/{1000 + 40 * n}.jpg": jpeg(n) for n in range(12)})
    source = opened(tmp_path / "a.tar", frame_times="ms", gap={"frames": None, "seconds": [0.08, 0.08]})
    (clip,) = source.clips(0, 1, np.random.default_rng(0))
    assert number_of(clip.second) - number_of(clip.first) == 2
    assert clip.seconds == pytest.approx(0.08)


@pytest.mark.parametrize("whole", [1, 2])
def test_truncated_shard_keeps_complete_videos(shards, tmp_path, opened, whole):
    data = (shards / "00.tar").read_bytes()
    with tarfile.open(shards / "00.tar") as tar:
        third = [member for member in tar if member.name.endswith(".mp4")][whole]
    (tmp_path / "cut.tar").write_bytes(data[: third.offset_data + 100])
    source = opened(tmp_path / "cut.tar")
    assert len(source) == whole
    ((file, reason),) = source.left_out
    assert file.endswith("cut.tar")
    assert reason.startswith(f"only {whole} of its videos are used: it is truncated")


def test_listing_continues_past_damaged_header(shards, tmp_path):
    data = bytearray((shards / "00.tar").read_bytes())
    with tarfile.open(shards / "00.tar") as tar:
        second = tar.getmembers()[2]
    data[second.offset : second.offset + 300] = b"\xff" * 300
    (tmp_path / "damaged.tar").write_bytes(data)
    with (tmp_path / "damaged.tar").open("rb") as file:
        listing = list_tar(file, len(data))
    assert [sample.name for sample in listing.samples] == ["00_00.mp4", "00_02.mp4"]
    assert listing.damage == f"its header at byte {second.offset} is damaged"


# -- the order of a pass -----------------------------------------------------------------------------------------------


def test_order_mixes_few_shards_at_once():
    sizes = [50 + 7 * (shard % 3) for shard in range(40)]
    order = mixed_order(sizes, 4, np.random.default_rng(0))
    assert sorted(order) == list(range(sum(sizes)))
    shard_of = np.repeat(np.arange(40), sizes)
    windows = [len(set(shard_of[order[start : start + 50]])) for start in range(0, len(order) - 50, 50)]
    assert min(windows) >= 4
    assert max(windows) <= 6
    assert not np.array_equal(order, mixed_order(sizes, 4, np.random.default_rng(1)))


def test_mixing_all_shards_is_uniform():
    firsts = [mixed_order([10, 10], 8, np.random.default_rng(seed))[0] for seed in range(400)]
    assert np.bincount(firsts, minlength=20).min() > 5  # 20 expected of each


# -- from afar -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ranges", [True, False])
@pytest.mark.whole
def test_http_shards_match_local_shards(shards, opened, ranges):
    local = opened(shards)
    with serving(shards, ranges=ranges) as server:
        far = opened(f"{server.url}/{{00..03}}.tar")
        assert far.fingerprint() == local.fingerprint()
        assert numbers(far) == numbers(local)
        sent = server.bodies()
        assert numbers(far) == numbers(local)
        assert server.bodies() == sent  # out of the cache


@pytest.mark.whole
def test_s3_with_missing_and_broken_shards(shards, opened, monkeypatch):
    pytest.importorskip("moto")
    keys = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_DEFAULT_REGION": "us-east-1"}
    faults = {"silent": {"00.tar": 0.1}, "status": {"01.tar": 404}, "cut": {"02.tar": 1}}
    with serving_s3(shards, latency=0.01, etag="0123456789abcdef" * 2, **faults) as bucket:  # as of encrypted files
        for name, value in {"AWS_ENDPOINT_URL": bucket.url, **keys}.items():
            monkeypatch.setenv(name, value)
        far = opened("s3://bucket/{00..03}.tar")
        assert far.left_out == (("s3://bucket/01.tar", "was not found"),)
        assert {shard.facts.tag.strip('"') for shard in far.shards} == {bucket.etag}
        with pytest.raises(SampleError, match=r"^s3://bucket/02.tar.*could not be downloaded \(2 attempts\)"):
            far.clips(VIDEOS, 1, np.random.default_rng(0))
        bucket.cut.clear()
        far.reader.cache.forget_failures()
        local = opened("::".join(str(shards / f"{number:02d}.tar") for number in (0, 2, 3)))
        assert numbers(far) == numbers(local)


def test_pipe_shards_match_local_shards(shards, opened):
    assert numbers(opened(f"pipe:cat {shards}/{{00..03}}.tar")) == numbers(opened(shards))


def test_listing_fetches_only_headers(tmp_path, opened, monkeypatch):
    monkeypatch.setattr("midway_hub.training.data.shards.reader.BLOCK", 2**18)
    write_tar(tmp_path / "large.tar", {f"{n}.mp4": bytes(2**20) for n in range(5)})
    with serving(tmp_path) as server:
        assert len(opened(f"{server.url}/large.tar")) == 5
        assert server.bodies() < 2**20


def test_interrupted_download_is_retried(shards, opened):
    with serving(shards) as server:
        far = opened(f"{server.url}/00.tar", retries=3)
        server.cut["00.tar"] = 0
        with pytest.raises(SampleError, match=r"00.tar.*could not be downloaded \(4 attempts\)"):
            far.clips(0, 1, np.random.default_rng(0))
        server.cut.clear()
        far.reader.cache.forget_failures()
        assert numbers(far) == numbers(opened(shards / "00.tar"))


def test_retry_after_header_is_respected(shards, opened, monkeypatch):
    waits = []
    with serving(shards) as server:
        monkeypatch.setattr(remote.time, "sleep", lambda seconds: seconds and waits.append(seconds))
        server.busy["00.tar"] = "42"
        assert len(opened(f"{server.url}/00.tar")) == VIDEOS
        assert waits == [42]
        server.busy["01.tar"] = "86400"
        with pytest.raises(ValueError, match=r"01.tar.*could not be downloaded.*503.*86400 seconds"):
            opened(f"{server.url}/01.tar")


def test_silent_server_times_out(shards, opened, monkeypatch):
    monkeypatch.setattr(remote, "HTTP_TIMEOUT", 0.2)
    with serving(shards) as server:
        far = opened(f"{server.url}/00.tar")
        server.silent["00.tar"] = 0.6
        with pytest.raises(SampleError, match=r"00.tar.*could not be downloaded \(2 attempts\).*[Tt]imeout"):
            far.clips(0, 1, np.random.default_rng(0))


def test_shard_source_is_picklable(shards, opened):
    source = opened(shards)
    assert numbers(pickle.loads(pickle.dumps(source))) == numbers(source)


def test_missing_shards_are_skipped_and_reported(shards, opened):
    with serving(shards) as server:
        server.status["01.tar"] = 503
        far = opened(f"{server.url}/{{00..04}}.tar")
    assert len(far) == 3 * VIDEOS
    reasons = dict(far.left_out)
    assert reasons[f"{server.url}/04.tar"] == "was not found"
    assert reasons[f"{server.url}/01.tar"].startswith("could not be downloaded (2 attempts): 503")


def test_resume_uses_recorded_shards(shards, tmp_path):
    settings = {"source": "webdataset", "max_rejected": 0.5, "retries": 0, "gap": GAP, "cache": tmp_path / "cache"}
    with serving(shards) as server:
        server.status["02.tar"] = 404
        given = DataSettings(path=f"{server.url}/{{00..03}}.tar?token=secret", **settings)
        began = build_source(given, shards=tmp_path / "run")
        server.status.clear()
        asked = len(server.log)
        goes_on = build_source(given, shards=tmp_path / "run")
        assert len(server.log) == asked
        assert goes_on.fingerprint() == began.fingerprint()
        assert goes_on.left_out == began.left_out
        assert numbers(goes_on) == numbers(began)
        with pytest.raises(ValueError, match=r"data.path \(3\) differ .*\(4\)"):
            build_source(DataSettings(path=f"{server.url}/{{00..02}}.tar", **settings), shards=tmp_path / "run")
    assert "secret" not in (tmp_path / "run" / "shards.json").read_text()


def test_errors_contain_no_secrets(shards, opened):
    with serving(shards, token="very-secret") as server:
        assert len(opened(f"{server.url}/00.tar?token=very-secret")) == VIDEOS
        with pytest.raises(ValueError, match=r"shard .*/00.tar\?token=REMOVED: .*403") as told:
            opened(f"{server.url}/00.tar?token=also-secret")
    assert "also-secret" not in str(told.value)


@pytest.mark.whole
def test_remote_pack_matches_local_pack(tmp_path, opened):
    (tmp_path / "videos").mkdir()
    for name in ("a", "b", "c"):
        write_clip(tmp_path / "videos" / f"{name}.mp4", 20, first=100 * (ord(name) - 96))
    for form in ("jpeg", "h264"):
        pack(tmp_path / "videos", tmp_path / form, PackSettings(form=form, processes=1))
    with serving(tmp_path) as server:
        for form in ("jpeg", "h264"):
            far = opened(f"{server.url}/{form}", source="pack")
            assert numbers(far) == numbers(PackSource(tmp_path / form, GapSettings(**GAP)))
            order = far.order(np.random.default_rng(0))
            assert sorted(order) == [0, 1, 2]
        with pytest.raises(RuntimeError, match=r"http://.*/videos.*not a pack.*no pack.json"):
            opened(f"{server.url}/videos", source="pack")


# -- bad input -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("nowhere", "data.path: nowhere not found"),
        ("texts", r"folder texts contains no .tar shards \(found .txt"),
        ("a{0..", r"braces in a\{0.."),
        ("labels.tar", r"shard.*labels.tar.*no videos.*no frames.*.cls, .txt"),
        ("texts.txt", "no shards found"),
        ("empty.tar", r"shard.*empty.tar.*no videos.*no frames.*empty"),
        ("zipped.tar", r"compressed.*unpack.*\.tar"),
        ("zipped.tar.gz", "zipped.tar.gz is compressed"),
        (
            "http://CLOSED/{0..3}.tar",
            r"of 4 shards are missing .*\n  http://[\d.:]+/\d.tar: cou",
        ),
        ("http://CLOSED/0.tar?key=$NO_SUCH_KEY", r"\$NO_SUCH_KEY, which is not set"),
        ("pipe:echo no such key >&2; exit 3", "code 3: no such key"),
        ("nowhere://bucket/0.tar", r"Protocol not known: nowhere"),
    ],
)
def test_unreadable_path_error_messages(tmp_path, monkeypatch, opened, path, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "a.txt").write_text("a")
    (tmp_path / "texts.txt").write_text("# none\n")
    write_tar(tmp_path / "labels.tar", {"a.cls": b"1", "a.txt": b"a"})
    write_tar(tmp_path / "empty.tar", {})
    for name in ("zipped.tar", "zipped.tar.gz"):
        with tarfile.open(tmp_path / name, "w:gz") as tar:
            tar.add(tmp_path / "labels.tar", "labels")
    with socket.socket() as closed:  # held and not listening: it refuses connections
        closed.bind(("127.0.0.1", 0))
        path = path.replace("CLOSED", f"127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises((ValueError, FileNotFoundError), match=message):
            opened(path, max_rejected=0)


def test_video_source_rejects_urls():
    with pytest.raises(ValueError, match=r"data.path is the URL https://h/v.mp4\?key=REMOVED, but data"):
        DataSettings(source="videos", path="https://h/v.mp4?key=abc")


def test_damaged_video_raises_sample_error(shards, tmp_path, opened):
    write_tar(tmp_path / "a.tar", {"bad.mp4": b"no video at all" * 100, "none.mp4": b""})
    source = opened(tmp_path / "a.tar")
    for item, message in enumerate(("a.tar/bad.mp4: cannot be opened as a video", "a.tar/none.mp4: is empty")):
        with pytest.raises(SampleError, match=message) as told:
            source.clips(item, 1, np.random.default_rng(0))
        assert told.value.always
