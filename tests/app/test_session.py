"""Sessions of the web app: their clips, models and long computations."""

import threading
import types
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from app_frames import SIZE, textures
from tiny_networks import make_minimal_net

from midway_hub._utils.device_lock import device_lock
from midway_hub._utils.progress import no_progress
from midway_hub.app.clips import Limits, Moment, VideoClip
from midway_hub.app.session import Model, Models, Session, Sessions
from midway_hub.app.work import UPLOAD, StoppedError
from midway_hub.inference.core.models import get_model
from midway_hub.media.video.writer import write_video
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import TOY_MODEL
from midway_hub.training.data.segmentation import coco_panoptic

pytestmark = pytest.mark.usefixtures("small_inputs")


def test_a_session_starts_as_its_clip_says(video, uploads, pico):
    clip = VideoClip(video("bundled.mp4"), "bundled")
    clip.moment = Moment(source=3, gap=1, target_gap=4)
    session = Session(clip, Model(TOY_MODEL, pico), uploads)
    assert (session.source, session.gap) == (3, 1)
    assert session.target == 7


def test_frames_beyond_the_clip_are_its_ends(session):
    session.choose_frames(99, 99)
    assert (session.source, session.target) == (8, 9)
    session.choose_frames(-5, 0)
    assert (session.source, session.target) == (0, 1)


def test_distance_stays_when_the_frames_change(session):
    session.choose_distance(4)
    for source, gap, target in ((1, 1, 5), (1, 2, 5), (8, 1, 9), (0, 1, 4)):
        session.choose_frames(source, gap)
        assert session.target == target


def test_a_typed_class_is_the_first_that_contains_it():
    classes = (*coco_panoptic.CLASSES, "Street", "TREE house")
    head = {"classes": classes, "palette": [(0, 0, 0)] * len(classes)}
    names = Model("mine", make_minimal_net(segmentation_head=head)).class_names
    assert sorted(names) == sorted(classes)
    assert [next(name for name in names if typed.lower() in name.lower()) for typed in classes] == [*classes]


def test_a_broken_upload_leaves_the_session_as_it_was(session, tmp_path):
    broken = tmp_path / "broken.mp4"
    broken.write_bytes(b"this is no video")
    before = session.clip
    with pytest.raises(RuntimeError, match=r"^broken\.mp4"):
        session.open_uploaded([broken], no_progress)
    assert session.clip is before
    assert next(session.clip.frames([0])).size == SIZE


def test_errors_name_the_users_file(session, video):
    session.open_uploaded([video("holiday.mp4")], no_progress)
    assert ">holiday.mp4: frame 3" in session.error(ValueError(f"{session.clip.path}: frame 3 is damaged"))


def test_points_belong_to_their_start_frame(session):
    session.points.change(((0.5, 0.5),))
    session.choose_frames(session.source, 2)
    assert session.points.current
    session.choose_frames(session.source + 1, 2)
    assert not session.points.current


def test_another_upload_deletes_the_one_before(session, video):
    session.open_uploaded([video("one.mp4")], no_progress)
    first = session.clip.path
    session.open_uploaded([video("two.mp4")], no_progress)
    assert not first.exists()
    assert session.clip.path.exists()
    assert len(list(session.clip.frames([0]))) == 1


@pytest.mark.whole
@pytest.mark.parametrize(
    ("count", "speed", "remaining"),
    [(289, 8, 144), (289, 0, 144), (60, 8, 30), (600, 8, 240), (10, 8, 10)],
    ids=["289 frames", "calm", "short", "long", "shorter than a result"],
)
def test_upload_opens_with_enough_frames_left(session, tmp_path, monkeypatch, count, speed, remaining):
    monkeypatch.setattr(VideoClip, "_motion", lambda clip, start, last: start)  # the later, the more
    session.uploads.limits = Limits()
    write_video(tmp_path / "mine.mp4", textures([speed * (n % 2) for n in range(count)], (32, 48)), fps=30)
    session.open_uploaded([tmp_path / "mine.mp4"], no_progress)
    assert (session.gap > 1) == (speed == 0)
    assert count - session.source >= remaining


def test_leaving_deletes_what_was_uploaded(video, pico, tmp_path):
    bundled = VideoClip(video("bundled.mp4"), "bundled")
    sessions = Sessions(bundled, lambda: Model(TOY_MODEL, pico), tmp_path / "kept", Limits())
    for user in ("a", "b"):
        sessions.of(user).open_uploaded([video(f"{user}.mp4")], no_progress)
    kept = sessions.of("b").clip.path
    sessions.close("a")
    assert list((tmp_path / "kept").rglob("*.mp4")) == [kept]
    sessions.close("b")
    assert list((tmp_path / "kept").rglob("*")) == []
    assert bundled.path.exists()


def test_what_the_bundled_model_has_and_its_licence_are_told(session):
    assert session.model.warning is None
    assert session.model.facts["licence"] == "Apache-2.0"
    assert "flow head" in session.model.facts["parts"]


def test_an_untrained_model_is_called_so():
    name = "midway_pico_untrained"
    assert "untrained" in Model(name, MidwayNetwork.from_pretrained(name)).warning


def test_a_model_of_ones_own_has_no_known_licence(tiny_net):
    chosen = Model("/some/folder", tiny_net)
    assert chosen.warning is None
    assert "not in the registry" in chosen.facts["licence"]


@pytest.fixture
def loads(monkeypatch):
    """Names that were loaded; those of `slow` are loaded once its event is set."""
    found = types.SimpleNamespace(names=[], slow={})

    def load(name, **options):
        found.names.append(name)
        if name in found.slow:
            assert found.slow[name].wait(10)
        return torch.nn.Linear(1, 1)

    monkeypatch.setattr("midway_hub.app.session.MidwayNetwork.from_pretrained", load)
    return found


def test_nobody_waits_for_a_model_that_another_user_loads(loads):
    networks = Models("cpu")
    networks.load_default("first")
    loads.slow["large"] = threading.Event()
    with ThreadPoolExecutor(2) as others:
        waiting = [others.submit(networks.load, "large") for _ in range(2)]
        assert networks.load("first").name == "first"
        assert networks.load("small").name == "small"
        assert not any(one.done() for one in waiting)
        loads.slow["large"].set()
        assert waiting[0].result() is waiting[1].result()
    assert sorted(loads.names) == ["first", "large", "small"]


@pytest.mark.parametrize("later", ["small", TOY_MODEL])
def test_the_model_asked_for_last_is_used(session, later):
    def load(name):
        if name == "large":
            session.load_model(later, models)
        return Model(name, session.model.net)

    models = types.SimpleNamespace(load=load)
    with pytest.raises(StoppedError):
        session.load_model("large", models)
    assert session.model.name == later


def test_a_model_that_could_not_be_loaded_is_tried_again(loads, monkeypatch):
    networks = Models("cpu")
    with monkeypatch.context() as broken:
        broken.setattr(networks, "_load", lambda name: (_ for _ in ()).throw(OSError("no such weights")))
        with pytest.raises(OSError, match="no such weights"):
            networks.load("mine")
    assert networks.load("mine").name == "mine"


def test_the_model_that_users_start_with_stays_whatever_else_is_used(loads):
    networks = Models("cpu")
    networks.load_default("first")
    for name in ("first", "a", "b", "c", "d", "first", "d", "c"):
        networks.load(name)
    assert loads.names == ["first", "a", "b", "c", "d"]


def test_missing_encoder_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(OSError, match="facebook/dinov2-small"):
        Models("cpu", offline=True).load_default(None)


@pytest.mark.parametrize(
    "change",
    [
        lambda session, more: session.choose_frames(0, 1),
        lambda session, more: session.use(session.model),
        lambda session, more: session.open_uploaded([more], no_progress),
        lambda session, more: session.open_bundled(session.clip),
        lambda session, more: session.leave(),
    ],
)
def test_whatever_changes_what_is_looked_at_ends_what_is_computed_of_it(session, video, change):
    more = video("more.mp4")

    def compute():
        with session.work("tracks") as work:
            change(session, more)
            assert work.stopped

    with pytest.raises(StoppedError):
        compute()


@pytest.mark.parametrize("change", ["choose_frames", "use"])
def test_an_upload_goes_on_while_frames_and_model_are_chosen(session, video, change):
    def meanwhile(*_):
        session.choose_frames(0, 1) if change == "choose_frames" else session.use(session.model)

    with session.work(UPLOAD) as work:
        session.open_uploaded([video("one.mp4")], work.watched(meanwhile))
    assert session.clip.name == "one.mp4"


@pytest.mark.parametrize("end", [lambda session: session.open_bundled(session.clip), lambda session: session.leave()])
def test_an_upload_that_nobody_waits_for_any_more_leaves_no_file(session, video, end):
    before = session.clip
    with pytest.raises(StoppedError), session.work(UPLOAD) as work:
        session.open_uploaded([video("one.mp4")], lambda *_: (end(session), work.check()))
    assert session.clip is before
    assert list(session.uploads.folder.glob("**/*.mp4")) == []


def test_what_is_asked_for_after_its_user_has_left_is_not_begun(session):
    session.leave()
    with pytest.raises(StoppedError), session.work("tracks"):
        pytest.fail("it was begun")


@pytest.mark.parametrize(("device", "exclusive"), [("mps:0", True), ("cuda:0", False), ("cpu", False)])
def test_work_has_an_mps_device_to_itself(video, uploads, device, exclusive):
    model = Model("name", types.SimpleNamespace(device=torch.device(device)))
    session = Session(VideoClip(video(), "clip"), model, uploads)

    def lock_is_free():
        lock = device_lock("mps")
        if free := lock.acquire(blocking=False):
            lock.release()
        return free

    with ThreadPoolExecutor(1) as other_thread:
        with session.work("flow"):
            assert other_thread.submit(lock_is_free).result() != exclusive
        assert other_thread.submit(lock_is_free).result()


@pytest.mark.whole
@pytest.mark.parametrize(("name", "expected"), [(None, "midway_pico_flow_v3"), (TOY_MODEL, TOY_MODEL)])
def test_live_view_replaces_only_the_default_model(monkeypatch, name, expected):
    monkeypatch.setattr("midway_hub.app.session.get_model", partial(get_model, default=TOY_MODEL))
    models = Models("cpu", offline=True)
    assert models.for_live_view(models.load_default(name)).name == expected
    chosen = models.load("midway_pico_fast")
    assert models.for_live_view(chosen) is chosen
