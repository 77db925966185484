"""Searches files for markers the way that someone with access to the disk could.

SST files are decoded without RocksDB, as in tests/black_box/harness/forensics.rs, because its
iterators hide deleted and overwritten versions.
"""

import base64
import ctypes
import ctypes.util
import functools
import re

from cluster import Skipped
from harness import MIB, check

TABLE_MAGIC = (0x88E241B785F4CFF7).to_bytes(8, "little")
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
FOOTER_BYTES, TRAILER_BYTES = 53, 5


def search(roots, markers):
    """Returns the files that contain each marker. No process may be writing to the files."""
    hits = {marker: set() for marker in markers}
    for root in roots:
        for file in filter(lambda path: path.is_file(), [root, *root.rglob("*")]):
            data = file.read_bytes()
            views = [bytes(file), data, b"\0".join(table_fields(data))]
            views += [frame for view in views for frame in zstd_frames(view)]
            for marker in markers:
                if any(form in view for form in encodings(marker.encode()) for view in views):
                    hits[marker].add(file)
    return hits


def encodings(marker):
    """Returns a marker verbatim, in hexadecimal, as a list of numbers, and in base64 at each offset."""
    numbers = str(list(marker))[1:-1]
    forms = {marker, *map(str.encode, (marker.hex(), marker.hex().upper(), numbers, numbers.replace(" ", "")))}
    return forms | {encode(marker[offset:])[:-4] for offset in range(3) for encode in (base64.b64encode, base64.urlsafe_b64encode)}


@functools.cache
def library(name):
    if not (path := ctypes.util.find_library(name)):
        raise Skipped(f"lib{name} is not installed")
    return ctypes.CDLL(path)


def zstd_frames(data):
    """Decompresses every embedded frame, such as the payload of a backup file."""
    zstd, output = library("zstd"), None
    for match in re.finditer(re.escape(ZSTD_MAGIC), data):
        rest, output = data[match.start() :], output or ctypes.create_string_buffer(64 * MIB)
        size = zstd.ZSTD_findFrameCompressedSize(rest, ctypes.c_size_t(len(rest)))
        if size > 0 and (length := zstd.ZSTD_decompress(output, ctypes.c_size_t(len(output)), rest, ctypes.c_size_t(size))) > 0:
            yield output[:length]


def table_fields(file):
    """Yields every key and value of a complete SST file, and nothing for any other file."""
    if not file.endswith(TABLE_MAGIC):
        return
    footer = file[-FOOTER_BYTES:]
    check(footer[41] == 6, "unsupported SST format version")
    size = int.from_bytes(footer[13:17], "little")
    metaindex = block(file, len(file) - FOOTER_BYTES - TRAILER_BYTES - size, size)
    found = [(b"", dict(entries(metaindex, False))[b"rocksdb.index"])]
    # The top-level index refers to index partitions, which refer to data blocks.
    for is_index in True, True, False:
        found = [entry for _, handle in found for entry in entries(block(file, *varints(handle, 0, 2)[1:]), is_index)]
        yield from (field for entry in found for field in entry)


def block(file, offset, size):
    data, compression = file[offset : offset + size], file[offset + size]
    if not compression:
        return data
    start, length = varints(data, 0, 1)
    source, output = data[start:], ctypes.create_string_buffer(length)
    if compression == 4:
        decoded = library("lz4").LZ4_decompress_safe(source, output, len(source), length)
    else:
        decoded = library("zstd").ZSTD_decompress(output, ctypes.c_size_t(length), source, ctypes.c_size_t(len(source)))
    check(decoded == length, f"cannot decode a block with compression type {compression}")
    return output.raw


def entries(data, is_index):
    """Yields the keys and values of a block. The values of an index block are block handles."""
    # The highest bits of the restart count are flags.
    restarts = int.from_bytes(data[-4:], "little") & 0x0FFFFFFF
    at, key = 0, b""
    while at < len(data) - 4 * (restarts + 1):
        at, shared, unshared, *size = varints(data, at, 2 if is_index else 3)
        check(not (is_index and shared), "delta-encoded block handles are unsupported")
        key, start = key[:shared] + data[at : at + unshared], at + unshared
        at = varints(data, start, 2)[0] if is_index else start + size[0]
        yield key, data[start:at]


def varints(data, at, count):
    """Returns the offset after `count` integers, followed by the integers."""
    values = []
    for _ in range(count):
        end = next(index for index in range(at, len(data)) if data[index] < 0x80) + 1
        values.append(sum((byte & 0x7F) << 7 * index for index, byte in enumerate(data[at:end])))
        at = end
    return at, *values
