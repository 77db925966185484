"""Limits the page cache of a server with a memory cgroup, without limiting its heap.

Valkey keeps its data on the heap and etcd its index, so a fixed limit below the size of the data
would kill them. The limit therefore follows the size of the heap.
"""

import contextlib
import re
import shutil
import tempfile
import threading
from pathlib import Path

from load import Failed

ADJUST_SECONDS = 0.025


class PageCache(contextlib.AbstractContextManager):
    def __init__(self, size):
        self.size, self.stopped = size, threading.Event()
        groups = Path("/proc/self/cgroup").read_text()
        version_1 = re.search(r":memory:(.*)", groups)
        if version_1:
            parent = Path(f"/sys/fs/cgroup/memory{version_1[1]}")
            self.heap_field, self.limit_file, self.evict_file = "rss", "memory.limit_in_bytes", "memory.force_empty"
        else:
            # In version 2, a group that contains processes cannot have children with limits.
            parent = Path(f"/sys/fs/cgroup{Path(re.search(r'0::(.*)', groups)[1]).parent}")
            self.heap_field, self.limit_file, self.evict_file = "anon", "memory.high", "memory.reclaim"
        try:
            self.group = Path(tempfile.mkdtemp(prefix="atoll-bench-", dir=parent))
            self.write(self.limit_file, size)
            self.write("memory.swappiness" if version_1 else "memory.swap.max", 0)
            if version_1:
                # A server that outgrows the limit waits for the next adjustment.
                self.write("memory.oom_control", 1)
        except OSError as error:
            raise Failed(f"cannot create a memory cgroup ({error}): run as root, or pass --cache-mib 0") from error
        self.thread = threading.Thread(target=self.follow_heap, daemon=True)
        self.thread.start()

    def __exit__(self, *_):
        self.stopped.set()
        self.thread.join()
        self.group.rmdir()

    def write(self, file, value):
        (self.group / file).write_text(str(value))

    def follow_heap(self):
        while not self.stopped.wait(ADJUST_SECONDS):
            heap = re.search(rf"(?m)^{self.heap_field} (\d+)", (self.group / "memory.stat").read_text())
            # Lowering the limit fails while too many pages are being written back.
            with contextlib.suppress(OSError):
                self.write(self.limit_file, int(heap[1]) + self.size)

    def confine(self, arguments):
        """Returns a command that runs `arguments` in the cgroup."""
        # Pages are charged to their first reader, so this read exempts the server's code.
        with open(shutil.which(arguments[0]), "rb") as binary:
            while binary.read(1 << 20):
                pass
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', self.group / "cgroup.procs", *arguments]

    def evict(self):
        # Version 2 reports an error if the cache held less than the requested amount.
        with contextlib.suppress(BlockingIOError):
            self.write(self.evict_file, 2 * self.size)
