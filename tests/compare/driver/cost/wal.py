"""Counts a running node's log entries in its WAL, which works alike for every build. `raft/src/log/frame.rs` has the layout."""
import mmap
import os
import struct
from contextlib import suppress
from pathlib import Path

HEADER, DESCRIPTOR = struct.Struct("<4s4xQ4xIQ"), struct.Struct("<QQQQ4xB3x")
MAGIC, ENTRIES = b"HWWF", 1
# The header's CRC and the footer.
TRAILER_BYTES = 24
BLOCK_BYTES, READ_BYTES, BUFFER_BYTES = 4096, 64 << 10, 16 << 20


def round_up(size: int) -> int:
    return size + -size % BLOCK_BYTES


def open_uncached(path: Path) -> int:
    """The node writes around the page cache, and would pay for evicting the pages that a reader leaves there."""
    with suppress(OSError):
        return os.open(path, os.O_RDONLY | os.O_DIRECT)
    return os.open(path, os.O_RDONLY)


class WalReader:
    """Follows a WAL from its start. It must be polled before the node reuses a file, or `written_bytes` misses that file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.written_bytes = 0
        self.ends_by_group: dict[int, int] = {}
        self.file, self.position, self.flush = "", 0, 0
        # Aligned, as direct I/O requires.
        self.buffer = mmap.mmap(-1, BUFFER_BYTES)

    @property
    def entries(self) -> int:
        return sum(self.ends_by_group.values())

    def poll(self) -> None:
        # A full file may be renamed to `.shared`. Sequence numbers have a fixed width.
        paths = sorted(it for it in self.directory.iterdir() if it.suffix in (".wal", ".shared") and it.stem >= self.file)
        for path, following in zip(paths, [*paths[1:], None], strict=False):
            with suppress(FileNotFoundError):
                # The next file exists in advance. Only its first frame shows that this one is complete.
                is_complete = following is not None and self.has_begun(following)
                self.read_frames(path)
                if not is_complete:
                    return

    def has_begun(self, path: Path) -> bool:
        descriptor = open_uncached(path)
        try:
            return self.is_new_frame(self.read(descriptor, 0, BLOCK_BYTES))
        finally:
            os.close(descriptor)

    def read(self, descriptor: int, position: int, size: int) -> memoryview:
        view = memoryview(self.buffer)[:size]
        return view[: os.preadv(descriptor, [view], position)]

    def is_new_frame(self, data: memoryview) -> bool:
        """A reused file still has its old frames, which have lower flush numbers."""
        if len(data) < HEADER.size:
            return False
        magic, flush, _, _ = HEADER.unpack_from(data)
        return bool(magic == MAGIC and flush >= self.flush)

    def read_frames(self, path: Path) -> None:
        descriptor = open_uncached(path)
        if path.stem != self.file:
            self.file, self.position = path.stem, 0
        try:
            data = memoryview(b"")
            while self.is_new_frame(data := data or self.read(descriptor, self.position, READ_BYTES)):
                _, flush, count, body_bytes = HEADER.unpack_from(data)
                body_start = HEADER.size + count * DESCRIPTOR.size
                if body_start > len(data):
                    data = self.read(descriptor, self.position, round_up(body_start))
                records = list(DESCRIPTOR.iter_unpack(data[HEADER.size : body_start]))
                if sum(length for _, _, _, length, _ in records) != body_bytes:
                    # The frame is still being written.
                    return

                self.ends_by_group.update((group, end) for group, _, end, _, kind in records if kind == ENTRIES)
                size = round_up(body_start + body_bytes + TRAILER_BYTES)
                self.flush, data = flush, data[size:]
                self.position += size
                self.written_bytes += size
        finally:
            os.close(descriptor)
