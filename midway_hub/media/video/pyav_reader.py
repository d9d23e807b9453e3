"""Frame-exact reading with PyAV: seek to the key frame before, decode forward, and look at every picture on the way.

In H.264 and HEVC, pictures that are neither requested nor referred to are skipped.
"""

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

import numpy as np

from midway_hub.media.alpha import composite, is_alpha
from midway_hub.media.video.colour import alpha_graph, rgb_graph
from midway_hub.media.video.container import ALPHA_DECODERS, default_threads, open_container, unhidden, why
from midway_hub.media.video.depth import as_float, as_uint8
from midway_hub.media.video.filters import FilterGraph
from midway_hub.media.video.nal_units import NalUnits
from midway_hub.media.video.reader import ALPHA_FORMATS, NO_TIME, FrameReader, VideoError, VideoIndex, ticks
from midway_hub.media.video.request import MAX_DELAY, Request

if TYPE_CHECKING:
    from av.packet import Packet
    from av.video.frame import VideoFrame


# Decoding a stream's packets with PyAV from an entry point on, and turning the pictures into RGB.

# Without "explode" these decoders hide the damage that they notice. Those of H.264 and MPEG-4 mark it in the picture,
# and their "explode" also rejects sound pictures behind the key frame of an open GOP.
_STRICT_CODECS = {"hevc", "mjpeg", "ffv1"}
# Only the first packet of these names the encoder, whose bugs FFmpeg's decoder then works around (x264 4:4:4, DivX).
_SIGNED_CODECS = {"h264", "mpeg4"}


@dataclass(frozen=True)
class Step:
    """What came of feeding one packet to the decoder."""

    ordinal: int  # the packet's place in decode order
    leading: bool  # it is shown before the entry point, whose decoding it does not concern
    pictures: list[tuple[int, VideoFrame]]  # (tick, picture) in display order; pictures lag behind packets
    error: str | None = None  # why the decoder rejected the packet
    skipped: Sequence[int] = ()  # ticks of the pictures that will not come out, since they are not needed
    is_last: bool = False  # the decoder was emptied in place of this packet


@dataclass
class Needs:
    """What a decoder can leave out; this changes from frame to frame, while it runs."""

    request: Request | None = None  # None: it decodes every picture
    end: int | None = None  # place in decode order from which no packet is needed


class LostError(Exception):
    """After seeking, the container gave other packets than at opening; the decoder will not seek in it again."""


class Decoder:
    """An open container and decoder, positioned by packet. `probe` is as for `open_container`."""

    def __init__(self, index: VideoIndex, num_threads: int, *, probe: bool = True) -> None:
        self._index = index
        self._num_threads = num_threads
        self._probe = probe
        self._seekable = index.packets is not None
        self._primed = False
        self._opened = ExitStack()
        self._counted = 0
        self._container: Any = None
        self._stream: Any = None
        self._context: Any = None
        self._units: NalUnits | None = None  # None if no picture can be skipped

    def close(self) -> None:
        self._container = self._stream = self._context = None
        self._opened.close()

    def decode(self, entry: int, stop: int | None = None, needs: Needs | None = None) -> Iterator[Step]:
        """Decode the packets from an entry point up to `stop` in decode order, then what the decoder still holds."""
        needs = needs or Needs()
        packets = self._index.packets
        if packets is not None:
            stop = min(len(packets), len(packets) if stop is None else stop)
        if self._container is None:
            self._open()
        self._counted = 0
        ordinal = entry - 1
        for ordinal, packet in self._packets_from(entry, stop):
            if packets is not None and needs.end is not None and ordinal >= needs.end:
                left_out = packets.pts[ordinal : ordinal + MAX_DELAY].tolist()
                yield replace(self._feed(ordinal, None, leading=False), skipped=left_out, is_last=True)
                return
            leading = packets is not None and packets.pts[ordinal] < packets.pts[entry]
            yield self._feed(ordinal, packet, leading, skip=self._can_skip(packet, needs.request))
        yield self._feed(ordinal + 1, None, leading=False)

    def _can_skip(self, packet: Packet, request: Request | None) -> bool:
        """Decide from the headers: left to the decoder, a skipped picture would look like a reference that is lost."""
        if self._units is None:
            return False
        if packet.is_keyframe:
            self._units.read_parameter_sets(packet)
            return False
        return request is not None and not request.includes(ticks(packet.pts)) and self._units.is_disposable(packet)

    def _feed(self, ordinal: int, packet: Packet | None, leading: bool, *, skip: bool = False) -> Step:
        import av

        # The decoder still gets a skipped packet, whose supplemental information may apply to later pictures
        self._context.skip_frame = "NONREF" if skip else "DEFAULT"
        if packet is not None and packet.is_discard and ticks(packet.pts) < self._index.pts[0]:
            packet = unhidden(packet)  # damage in it shows in the frames that refer to it
        try:
            frames = self._context.decode(packet)
        except av.FFmpegError as error:
            return Step(ordinal, leading, [], why(error))
        skipped = [ticks(packet.pts)] if skip and packet is not None else []
        return Step(ordinal, leading, [self._timed(frame) for frame in frames], skipped=skipped)

    def _timed(self, frame: VideoFrame) -> tuple[int, VideoFrame]:
        if self._index.packets is not None:
            return (ticks(frame.pts)), frame
        number = self._counted
        self._counted += 1
        return int(self._index.pts[number]) if number < len(self._index) else self._index.end, frame

    def _packets_from(self, entry: int, stop: int | None) -> Iterator[tuple[int, Packet]]:
        """(ordinal, packet) from an entry point on."""
        if entry and self._seekable and not self._primed:
            self._prime()
        self._primed = True
        landed = self._seek(entry) if self._seekable else None
        if landed is None:
            self._open()
            landed = islice(self._demux(), entry, None)
        for ordinal, packet in enumerate(islice(landed, None if stop is None else stop - entry), entry):
            if not self._is_expected(ordinal, packet):
                if not self._seekable:
                    raise VideoError(f"{self._index.path}: the file has changed since it was opened; open it again")
                self._seekable = False
                raise LostError
            yield ordinal, packet

    def _is_expected(self, ordinal: int, packet: Packet) -> bool:
        expected = self._index.packets
        return expected is None or (expected.pts[ordinal], expected.size[ordinal]) == (ticks(packet.pts), packet.size)

    def _prime(self) -> None:
        if self._index.codec in _SIGNED_CODECS:
            self._feed(0, next(self._demux(), None), leading=False)

    def _seek(self, entry: int) -> Iterator[Packet] | None:
        """The packets from an entry point on, None where seeking does not lead there."""
        import av

        assert self._index.packets is not None
        pts, dts = int(self._index.packets.pts[entry]), int(self._index.packets.dts[entry])
        # Formats differ in which of the two times their seeking goes by.
        for time in (t for t in (pts, dts) if t != NO_TIME):
            try:
                self._container.seek(time, stream=self._stream)
            except av.FFmpegError:
                continue
            packets = self._demux()
            for packet in packets:
                if self._is_expected(entry, packet):
                    return chain([packet], packets)
                if ticks(packet.dts) > dts:
                    break
        return None

    def _demux(self) -> Iterator[Packet]:
        from av import FFmpegError  # bound now: an unclosed video ends at exit, when modules are emptied

        try:
            yield from (packet for packet in self._container.demux(self._stream) if packet.size)
        except FFmpegError as error:
            raise VideoError(f"{self._index.path}: could not read the file: {why(error)}") from error

    def _open(self) -> None:
        import av

        self._opened.close()
        self._primed = False
        self._container = self._opened.enter_context(open_container(self._index.path, probe=self._probe))
        self._stream = self._container.streams[self._index.stream]
        self._context = self._stream.codec_context
        if self._index.codec in ALPHA_DECODERS and self._index.pixel_format.startswith(ALPHA_FORMATS):
            self._context = av.CodecContext.create(ALPHA_DECODERS[self._index.codec], "r")
        self._context.thread_count = self._num_threads
        if self._num_threads != 1:
            self._context.thread_type = "AUTO"
        if self._index.codec in _STRICT_CODECS:
            self._context.options = {"err_detect": "explode+crccheck"}
        if _allows_skipping(self._index):
            self._units = NalUnits(self._index.codec, self._context.extradata)


def _allows_skipping(index: VideoIndex) -> bool:
    return index.codec in NalUnits.CODECS and index.has_packet_per_frame


def _has_full_header(index: VideoIndex) -> bool:
    """Return whether a decoder needs only the header: that of MP4 has the parameter sets, and the packets' times."""
    return index.format.startswith("mov") and _allows_skipping(index)


class RGBConverter:
    """Pictures as displayed, in RGB or another pixel format, by the filter that the ffmpeg command uses."""

    def __init__(self, index: VideoIndex, pixel_format: str, num_threads: int) -> None:
        self._index = index
        self._num_threads = num_threads
        self._pixel_format = pixel_format
        self._graphs: dict[tuple, FilterGraph] = {}
        self._alpha_graph: FilterGraph | None = None
        self._has_warned = False

    def __call__(self, frame: VideoFrame) -> np.ndarray:
        """Return the frame as displayed, in a form that `FrameReader._read` yields."""
        import av

        try:
            picture = self._graph(frame)(frame).to_ndarray()
            if self._alpha_graph is not None:
                picture = self._with_alpha(picture, self._alpha_graph(frame).to_ndarray())
        except av.FFmpegError as error:
            raise VideoError(
                f"{self._index.path}: its frames ({frame.format.name}, with colour matrix {frame.colorspace} of ITU-T "
                f"H.273) cannot be converted to RGB: {why(error)}; re-encode the video with BT.709 colours"
            ) from error
        # Without a conversion, the filters pass on the decoder's own memory
        return picture.copy() if frame.format.name == self._pixel_format else picture

    def _with_alpha(self, colours: np.ndarray, alpha: np.ndarray) -> np.ndarray:
        """Composite 8-bit colours over mid-grey, or append the alpha to 16-bit ones, whose scale is not known yet."""
        if alpha.dtype == np.uint16:  # FFmpeg widens some formats by a shift, so that opaque is 65280
            alpha = (alpha >> 8).astype(np.uint8)
        if alpha.min() == 255:
            return colours

        # The fourth channel of RGB may be padding or a measurement, as in images
        is_declared = self._index.pixel_format.startswith("yuva") or self._index.codec == "gif"
        if not (is_declared or is_alpha(as_float(alpha)) or not (alpha.any() or colours.any())):
            return colours
        if colours.dtype == np.uint16:
            return np.dstack([colours, alpha * np.uint16(257)])
        return as_uint8(composite(as_float(colours), as_float(alpha)))

    def _graph(self, frame: VideoFrame) -> FilterGraph:
        key = (frame.width, frame.height, frame.format.name, frame.colorspace)
        if key not in self._graphs:
            width, height = self._index.width, self._index.height
            stored = (width, height) if self._index.matrix[0] else (height, width)
            if stored != (frame.width, frame.height) and not self._has_warned:
                self._has_warned = True
                logging.getLogger("midway_hub").warning(
                    "%s changes its size from %dx%d to %dx%d. Those frames are resized to the first size, and results "
                    "are in its pixels. To avoid that, cut the video where its size changes.",
                    self._index.path,
                    *stored,
                    frame.width,
                    frame.height,
                )
            options: dict[str, Any] = {"orientation": self._index.matrix, "threads": self._num_threads}
            graph = rgb_graph(frame, self._index.transfer, stored, self._pixel_format, self._index.primaries, **options)
            self._graphs = {key: graph}
            has_alpha = frame.format.name.startswith(ALPHA_FORMATS)
            self._alpha_graph = alpha_graph(frame, stored, **options) if has_alpha else None
        return self._graphs[key]


_DEEP_GREY = ("gray9", "gray10", "gray12", "gray14", "gray16")  # how the names of these pixel formats begin


class PyAVReader(FrameReader):
    """The reader for every file: it handles edit lists, open GOPs and rotation, and reports damaged pictures."""

    name = "pyav"
    package = "av"
    reports_damage = True

    def __init__(self, index: VideoIndex, *, num_threads: int | None) -> None:
        decoder_threads = default_threads(index.codec) if num_threads is None else num_threads
        num_threads = num_threads or 0
        self._describe(index, num_threads)
        self._decoder = Decoder(index, decoder_threads, probe=not _has_full_header(index))
        self._careful = Decoder(index, 1)
        self._run: _Run | None = None
        self._health: dict[int, _Health] = {}

        # Colour of 10 or 12 bits is stored at its full scale, but 16-bit pixels may contain counts of fewer bits
        if index.pixel_format.startswith(_DEEP_GREY):
            self._to_pixels = self._to_stretch = RGBConverter(index, "gray16le", num_threads)
        else:
            self._to_pixels = RGBConverter(index, "rgb48le" if index.bits == 16 else "rgb24", num_threads)
            self._to_stretch = RGBConverter(index, "rgb48le", num_threads) if index.is_deep else self._to_pixels

    def _read(self, indices: Sequence[int]) -> Iterator[np.ndarray]:
        return map(self._to_pixels, self._frames(indices))

    def _read_to_stretch(self, indices: Sequence[int]) -> Iterator[np.ndarray]:
        return map(self._to_stretch, self._frames(indices))

    def _release(self) -> None:
        self._run = None
        self._decoder.close()
        self._careful.close()

    def _frames(self, numbers: Sequence[int]) -> Iterator[VideoFrame]:
        request = Request(self.index, numbers, self._iterated) if numbers and _allows_skipping(self.index) else None
        return (self._frame(number, request) for number in numbers)

    def _frame(self, number: int, request: Request | None) -> VideoFrame:
        entry: int | None = int(self.index.entries[number])
        while entry is not None:
            health = self._health.get(entry)
            if health and health.damaged is not None and self.index.ordinals[number] >= health.damaged:
                raise self._unreadable(number, health.reason)
            if health and self.index.pts[number] < health.start:
                entry = self.index.entry_before(entry)
                continue
            try:
                return self._run_to(number, entry, health, request)
            except LostError:
                self._run = None
            except DamageError as damage:
                self._run = None
                if health or self.index.packets is None:
                    raise self._unreadable(number, str(damage)) from None
                self._health[entry] = self._inspect(entry)
        raise self._unreadable(number, "no earlier key frame can be decoded")

    def _run_to(self, number: int, entry: int, health: _Health | None, request: Request | None) -> VideoFrame:
        if health is None:
            return self._run_from(entry, number, self._decoder, request=request)
        if health.damaged is not None:
            return self._run_from(entry, number, self._careful, health.damaged)
        try:
            return self._run_from(entry, number, self._careful)
        except DamageError:  # perhaps behind the frame, where the decoder looks ahead
            self._run = None
            return self._run_from(entry, number, self._careful, max(health.end, int(self.index.ordinals[number]) + 1))

    def _run_from(
        self, entry: int, number: int, decoder: Decoder, stop: int | None = None, request: Request | None = None
    ) -> VideoFrame:
        if self._run is None or self._run.stop != stop or not self._run.can_reach(number, entry):
            self._run = _Run(decoder, self.index, entry, stop)
        return self._run.frame(number, request)

    def _inspect(self, entry: int) -> _Health:
        while True:
            try:
                return _inspect(self._careful, self.index, entry)
            except LostError:
                continue

    def _unreadable(self, number: int, reason: str) -> VideoError:
        return VideoError(f"{self.path}: frame {number} cannot be decoded: {reason}")


class DamageError(Exception):
    """Something is wrong with the pictures on the way to a frame."""


class _Run:
    """Decoding forward from an entry point, picture by picture, none damaged, and none missing unless it was skipped.

    A picture is handed out only when everything decoded before it has come out sound: the decoder shows a damaged
    picture in display order, so after the pictures that refer to it.
    """

    def __init__(self, decoder: Decoder, index: VideoIndex, entry: int, stop: int | None = None) -> None:
        self._index = index
        self.stop, self._entry = stop, entry
        self._first, self._expected = NO_TIME, index.decoded_pts
        if index.packets is not None:
            self._first = int(index.packets.pts[entry])
            if stop is not None:
                self._expected = self._expected[np.isin(self._expected, index.packets.pts[:stop])]
        self._needs = Needs()
        self._source = decoder.decode(entry, stop, self._needs)
        self._skipped: set[int] = set()  # ticks from `_reached` on
        self._kept: deque[tuple[int, VideoFrame]] = deque()
        self._fed = entry
        self._reached = NO_TIME
        self._due: int | None = None
        self._ended = False

    def can_reach(self, number: int, entry: int) -> bool:
        """Whether continuing leads to a frame, and sooner than starting at its own entry point."""
        pts = int(self._index.pts[number])
        if self._ended and self._index.ordinals[number] >= self._fed:
            return False
        return self._reached <= pts and pts not in self._skipped and self._entry <= entry <= self._fed

    def frame(self, number: int, request: Request | None) -> VideoFrame:
        """Decode up to a frame. Without a request, no picture is skipped."""
        # Behind a key frame that resets nothing, emptying the decoder forces out pictures that have not recovered
        self._needs.request = request
        self._needs.end = request.end_of_run(number) if request is not None and self._index.only_idr else None

        pts, settled = int(self._index.pts[number]), self._index.settled_at(number)
        all_before = int(np.searchsorted(self._expected, settled, side="right"))
        self._reached = pts
        while self._kept and self._kept[0][0] < pts:
            self._kept.popleft()
        while not self._ended and (self._due or 0) < all_before:
            self._step()
        self._skipped = {tick for tick in self._skipped if tick > pts}
        if (self._due or 0) < all_before or not self._kept or self._kept[0][0] != pts:
            raise DamageError("the decoder returned no image for it")
        return self._kept[0][1]

    def _step(self) -> None:
        step = next(self._source, None)
        if step is None:
            self._ended = True
            return
        self._fed = max(self._fed, step.ordinal)
        self._ended = step.is_last
        if step.error and not step.leading:
            raise DamageError(step.error)
        if step.skipped:
            self._skipped.update(step.skipped)
            self._pass_skipped()
        for pts, frame in step.pictures:
            place = int(np.searchsorted(self._expected, pts))
            if pts < self._first or place == len(self._expected) or self._expected[place] != pts:
                continue  # a leading picture of the entry point, or one behind the cut
            if self._due not in (None, place):
                raise DamageError("an earlier frame is missing")
            if frame.is_corrupt:
                raise DamageError("its data, or that of a frame it depends on, is damaged")
            self._due = place + 1
            self._pass_skipped()
            if pts >= self._reached:  # the decoder reuses the memory of the others
                self._kept.append((pts, frame))

    def _pass_skipped(self) -> None:
        while self._due is not None and self._due < len(self._expected) and self._expected[self._due] in self._skipped:
            self._due += 1


@dataclass(frozen=True)
class _Health:
    """Which pictures behind an entry point are sound."""

    # tick of the first picture that comes out, behind the last if none does: where a key frame is not a full picture
    # (intra refresh), a decoder needs some more to recover
    start: int
    end: int  # place in decode order behind the last packet that belongs to the entry point
    damaged: int | None  # place of the first packet that is noticed to be damaged, None if all are sound
    reason: str  # what is wrong with it


def _inspect(decoder: Decoder, index: VideoIndex, entry: int) -> _Health:
    """Decode all that belongs to an entry point, packet by packet."""
    assert index.packets is not None
    end = int(index.ordinals[index.entries == entry].max(initial=entry)) + 1
    pts = index.packets.pts[entry:end]
    ordinals = {int(pts[i]): entry + int(i) for i in np.flatnonzero(np.isin(pts, index.decoded_pts))}
    bad: dict[int, str] = {}
    seen: set[int] = set()
    # Feeding continues behind the end until all pictures are out: those that a flush forces out may not have recovered.
    for step in decoder.decode(entry, end + MAX_DELAY):
        if step.error and not step.leading and step.ordinal < end:
            bad[step.ordinal] = step.error
        for tick, frame in step.pictures:
            seen.add(tick)
            if frame.is_corrupt and tick in ordinals:
                bad[ordinals[tick]] = "the frame data is invalid"
        if seen and max(seen) > pts.max():
            break
    start = min((tick for tick in seen if tick >= pts[0]), default=int(pts.max()) + 1)
    for tick, ordinal in ordinals.items():
        if tick >= start and tick not in seen:
            bad.setdefault(ordinal, "the decoder returned no image")
    first = min(bad, default=None)
    return _Health(start, end, first, "" if first is None else f"damaged from packet {first} on: {bad[first]}")
