"""An ext4 file system on a block device that delays each request, like a cloud volume.

The device is a loop device over a FUSE file. It needs root, Linux, libfuse and `mfusepy`.
"""

import contextlib
import math
import multiprocessing
import os
import subprocess
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import mfusepy

SIZE = 8 << 30

# The number of requests that the device serves at once.
QUEUE_DEPTH = 128


def evict(files: Iterable[Path]) -> None:
    """Evicts those of the files from the page cache that are large."""
    for path in files:
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            if path.stat().st_size > 1 << 20:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class DelayedFile(mfusepy.Operations):
    use_ns = True

    def __init__(self, image: Path) -> None:
        self.image = os.open(image, os.O_RDWR)
        self.delay = multiprocessing.RawValue("d")
        # A request occupies the device for the longer of these two times.
        self.seconds_per_request = multiprocessing.RawValue("d")
        self.seconds_per_byte = multiprocessing.RawValue("d")
        self.busy_seconds = multiprocessing.RawValue("d")
        self.free_at = 0.0
        self.mutex = threading.Lock()
        self.mounted = multiprocessing.Event()

    def init_with_config(self, conn_info: Any, config_3: Any) -> None:
        conn_info.max_background = conn_info.congestion_threshold = QUEUE_DEPTH
        self.mounted.set()

    def getattr(self, path: str, fh: int | None = None) -> dict[str, int]:
        return {"st_mode": os.fstat(self.image).st_mode, "st_nlink": 1, "st_size": SIZE}

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        self.wait(size)
        return os.pread(self.image, size, offset)

    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        self.wait(len(data))
        return os.pwrite(self.image, data, offset)

    def wait(self, size: int) -> None:
        busy = max(self.seconds_per_request.value, size * self.seconds_per_byte.value)
        with self.mutex:
            now = time.monotonic()
            start = max(now, self.free_at)
            self.free_at = start + busy
            self.busy_seconds.value += busy
        time.sleep(start - now + self.delay.value)

    def serve(self, path: Path) -> None:
        mfusepy.FUSE(self, str(path), foreground=True, max_threads=QUEUE_DEPTH)


class SlowDisk:
    """A file system at `path`, which lasts until `stack` closes."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        image = folder / "image"
        subprocess.run(["mkfs.ext4", "-q", image, f"{SIZE >> 30}G"], check=True)

        delayed = folder / "delayed"
        delayed.touch()
        self.file = DelayedFile(image)
        # Only a fork inherits the open image.
        fork = multiprocessing.get_context("fork")
        server = fork.Process(target=self.file.serve, args=[delayed], daemon=True)
        server.start()
        assert self.file.mounted.wait(30), "FUSE did not mount the file"
        stack.callback(server.join)
        stack.callback(subprocess.check_call, ["umount", "--lazy", delayed])

        losetup = ["losetup", "--find", "--show", "--direct-io=on", str(delayed)]
        device = subprocess.check_output(losetup, text=True).strip()
        stack.callback(subprocess.check_call, ["losetup", "--detach", device])
        Path("/sys/block", Path(device).name, "queue/read_ahead_kb").write_text("128")

        self.path = folder / "disk"
        self.path.mkdir()
        subprocess.run(["mount", "-o", "noatime,noinit_itable", device, self.path], check=True)
        stack.callback(subprocess.check_call, ["umount", self.path])

    def evict(self) -> None:
        """Evicts the large files from the page cache."""
        evict(filter(Path.is_file, self.path.rglob("*")))

    def busy_seconds(self) -> float:
        """Returns the time for which requests have occupied the limited device."""
        return self.file.busy_seconds.value

    @contextlib.contextmanager
    def limited(
        self, delay_seconds: float, iops: float = math.inf, bandwidth: float = math.inf
    ) -> Iterator[None]:
        """Delays the requests, and limits their number and bytes per second."""
        subprocess.run(["sync", "--file-system", self.path], check=True)
        self.file.delay.value = delay_seconds
        self.file.seconds_per_request.value = 1 / iops
        self.file.seconds_per_byte.value = 1 / bandwidth
        try:
            yield
        finally:
            self.file.seconds_per_request.value = self.file.seconds_per_byte.value = 0
            self.file.delay.value = 0
