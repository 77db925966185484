// A streaming writer for uncompressed ZIP archives, with ZIP64 where needed (PKWARE APPNOTE 6.3).

const MAX_16 = 0xffff;
const MAX_32 = 0xffffffff;
/** Names are UTF-8, and the checksum follows the data. */
const FLAGS = 0x0808;
const VERSION = 20;
const VERSION_ZIP64 = 45;
/** Some tools convert the names in archives from other systems from a DOS code page. */
const MADE_ON_UNIX = 0x0300 | VERSION_ZIP64;

const CRC_TABLE = Int32Array.from({ length: 256 }, (_, value) => {
  for (let bit = 0; bit < 8; bit++) value = (value >>> 1) ^ (value & 1 ? 0xedb88320 : 0);
  return value;
});

function updateCrc(previous, data) {
  let crc = ~previous;
  for (let index = 0; index < data.length; index++)
    crc = CRC_TABLE[(crc ^ data[index]) & 0xff] ^ (crc >>> 8);
  return ~crc >>> 0;
}

const littleEndian = (length) => (value) =>
  Array.from({ length }, (_, index) => Math.floor(value / 256 ** index) % 256);
const [u16, u32, u64] = [2, 4, 8].map(littleEndian);
const record = (signature, ...fields) => Uint8Array.from([u32(signature), fields].flat(Infinity));
const zip64Field = (...values) => [u16(1), u16(8 * values.length), ...values.map(u64)].flat();

function dosTime(milliseconds) {
  const date = new Date(Math.max(milliseconds, new Date(1980, 0)));
  return [
    u16((date.getHours() << 11) | (date.getMinutes() << 5) | (date.getSeconds() >> 1)),
    u16(((date.getFullYear() - 1980) << 9) | ((date.getMonth() + 1) << 5) | date.getDate()),
  ];
}

/**
 * Renames the files that would be extracted outside the target directory or over another entry.
 * Object keys can contain `..`, and both `a` and `a/b` can exist.
 */
export function safeNames(files) {
  const directories = new Set();
  const escaped = files.map((file) => {
    const segments = file.name.replace(/[\\\p{Cc}]|(?<=^[a-z]):/giu, "_").split("/");
    const isDirectory = !file.size && file.name.endsWith("/");
    const safe = segments.map((segment) => (/^[. ]*$/.test(segment) ? `${segment}_` : segment));
    if (isDirectory) safe[safe.length - 1] = "";
    for (let end = 1; end < safe.length; end++) directories.add(safe.slice(0, end).join("/"));
    return safe.join("/");
  });
  const originals = new Set(files.map(({ name }) => name));
  const used = new Set(directories);
  return files.map((file, index) => {
    let name = escaped[index];
    while (used.has(name) || (name !== file.name && originals.has(name))) name += "_";
    used.add(name);
    return { ...file, name };
  });
}

/** Yields an archive of `files`. `read(index)` must yield exactly `files[index].size` bytes. */
export async function* zip(files, read) {
  const directory = [];
  let offset = 0;
  for (const [index, { name, size, modified }] of files.entries()) {
    const encodedName = [...new TextEncoder().encode(name)];
    const isZip64 = size >= MAX_32 || offset >= MAX_32;
    const field32 = (value) => u32(isZip64 ? MAX_32 : value);
    const commonFields = (crc, extra) => [
      u16(isZip64 ? VERSION_ZIP64 : VERSION),
      u16(FLAGS),
      u16(0), // No compression.
      dosTime(modified),
      u32(crc),
      field32(size),
      field32(size),
      u16(encodedName.length),
      u16(extra.length),
    ];
    const localExtra = isZip64 ? zip64Field(size, size) : [];
    const header = record(0x04034b50, commonFields(0, localExtra), encodedName, localExtra);
    yield header;
    let crc = 0;
    for await (const chunk of read(index)) {
      crc = updateCrc(crc, chunk);
      yield chunk;
    }
    const descriptor = record(0x08074b50, u32(crc), [size, size].map(isZip64 ? u64 : u32));
    yield descriptor;
    const extra = isZip64 ? zip64Field(size, size, offset) : [];
    directory.push(
      record(
        0x02014b50,
        u16(MADE_ON_UNIX),
        commonFields(crc, extra),
        [0, 0, 0, 0].map(u16), // Comment length, disk, internal attributes and DOS attributes.
        u16(name.endsWith("/") ? 0o040755 : 0o100644),
        field32(offset),
        encodedName,
        extra,
      ),
    );
    offset += header.length + size + descriptor.length;
  }
  const directorySize = directory.reduce((sum, entry) => sum + entry.length, 0);
  yield* directory;
  yield* endRecords(files.length, directorySize, offset);
}

/** Yields the records that locate the central directory. The zeros are disk numbers. */
function* endRecords(count, size, offset) {
  if (count >= MAX_16 || offset + size >= MAX_32) {
    const versions = [MADE_ON_UNIX, VERSION_ZIP64].map(u16);
    const fields = [versions, u32(0), u32(0), [count, count, size, offset].map(u64)].flat(2);
    yield record(0x06064b50, u64(fields.length), fields);
    yield record(0x07064b50, u32(0), u64(offset + size), u32(1));
  }
  const shortCount = u16(Math.min(count, MAX_16));
  const location = [size, offset].map((value) => u32(Math.min(value, MAX_32)));
  const commentLength = u16(0);
  yield record(0x06054b50, u16(0), u16(0), shortCount, shortCount, location, commentLength);
}
