"""An ext4 file system on a block device that delays each request, like a cloud volume.

The device is a loop device over a FUSE file. It needs root, Linux, libfuse and `mfusepy`.
"""

import contextlib
import multiprocessing
import os
import subprocess
import time
from pathlib import Path
from typing import Any, Dict, Iterator, Optional

import mfusepy

SIZE = 8 << 30

# The number of requests that the device serves at once.
QUEUE_DEPTH = 128


class DelayedFile(mfusepy.Operations):
    use_ns = True

    def __init__(self, image: Path) -> None:
        self.image = os.open(image, os.O_RDWR)
        self.delay = multiprocessing.RawValue("d")
        self.mounted = multiprocessing.Event()

    def init_with_config(self, conn_info: Any, config_3: Any) -> None:
        conn_info.max_background = conn_info.congestion_threshold = QUEUE_DEPTH
        self.mounted.set()

    def getattr(self, path: str, fh: Optional[int] = None) -> Dict[str, int]:
        return {"st_mode": os.fstat(self.image).st_mode, "st_nlink": 1, "st_size": SIZE}

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        time.sleep(self.delay.value)
        return os.pread(self.image, size, offset)

    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        time.sleep(self.delay.value)
        return os.pwrite(self.image, data, offset)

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
        server = multiprocessing.Process(target=self.file.serve, args=[delayed], daemon=True)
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

    @contextlib.contextmanager
    def cold(self, delay_seconds: float) -> Iterator[None]:
        """Evicts the large files from the page cache, and delays the requests."""
        subprocess.run(["sync", "--file-system", self.path], check=True)
        for path in filter(Path.is_file, self.path.rglob("*")):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                if path.stat().st_size > 1 << 20:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        self.file.delay.value = delay_seconds
        try:
            yield
        finally:
            self.file.delay.value = 0
