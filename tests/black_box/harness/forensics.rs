//! Searches a data directory the way that someone with access to the disk could.
//!
//! SST files are decoded without RocksDB, because its iterators hide deleted and overwritten
//! versions. See `table/format.h` and `table/block_based/block_builder.cc` in RocksDB's source.

use std::path::{Path, PathBuf};

/// Size of the footer of an SST file in format version 6.
const FOOTER_BYTES: usize = 53;
/// Size of the compression type and checksum that follow each block.
const TRAILER_BYTES: usize = 5;

/// A file that contains the searched text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hit {
    pub(crate) path: PathBuf,
    /// Whether the text is visible only after decoding the file.
    pub(crate) is_encoded: bool,
}

/// Returns the files under `dir` that contain `text` verbatim, in hexadecimal, in a zstd frame or
/// in any key or value of an SST file. No process may be writing to the directory.
pub(crate) fn search(dir: &Path, text: &str) -> Vec<Hit> {
    let hex = data_encoding::HEXUPPER.encode(text.as_bytes());
    let contains =
        |bytes: &[u8], text: &str| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    let mut hits = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            hits.extend(search(&path, text));
            continue;
        }
        let bytes = std::fs::read(&path).unwrap();
        let is_verbatim = contains(&bytes, text);
        let is_table = path.extension().is_some_and(|extension| extension == "sst");
        let is_in_table = || decode_table(&bytes).iter().any(|field| contains(field, text));
        let is_in_frame = || zstd_frames(&bytes).any(|frame| contains(&frame, text));
        if is_verbatim || contains(&bytes, &hex) || (is_table && is_in_table()) || is_in_frame() {
            let is_encoded = !is_verbatim;
            hits.push(Hit { path, is_encoded });
        }
    }
    hits
}

/// Decompresses every zstd frame in a file, such as a compressed chunk.
fn zstd_frames(file: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let starts = file.windows(4).enumerate();
    starts
        .filter(|(_, magic)| *magic == b"\x28\xb5\x2f\xfd")
        .filter_map(|(start, _)| {
            let len = zstd::zstd_safe::find_frame_compressed_size(&file[start..]).ok()?;
            zstd::decode_all(&file[start..start + len]).ok()
        })
}

/// Returns every key and value in the data and index blocks of an SST file.
fn decode_table(file: &[u8]) -> Vec<Vec<u8>> {
    // A killed node can leave a table that it has not finished.
    if !file.ends_with(&0x88e2_41b7_85f4_cff7_u64.to_le_bytes()) {
        return Vec::new();
    }
    let footer = &file[file.len() - FOOTER_BYTES..];
    assert_eq!(u32_at(footer, 41), 6, "unsupported SST format version");
    let size = u32_at(footer, 13);
    let metaindex = block(file, file.len() - FOOTER_BYTES - TRAILER_BYTES - size, size);
    let mut handles = entries(&metaindex, false);
    handles.retain(|(name, _)| name == b"rocksdb.index");
    assert_eq!(handles.len(), 1, "the table has no index");
    let mut fields = Vec::new();
    // The top-level index refers to index partitions, which refer to data blocks.
    for is_index in [true, true, false] {
        let read = |(_, handle): &(Vec<u8>, Vec<u8>)| {
            let mut handle = handle.as_slice();
            let offset = varint(&mut handle);
            let size = varint(&mut handle);
            entries(&block(file, offset, size), is_index)
        };
        handles = handles.iter().flat_map(read).collect();
        fields.extend(
            handles
                .iter()
                .flat_map(|(key, value)| [key.clone(), value.clone()]),
        );
    }
    fields
}

/// Reads and decompresses a block.
fn block(file: &[u8], offset: usize, size: usize) -> Vec<u8> {
    let mut bytes = &file[offset..offset + size];
    let compression = file[offset + size];
    if compression == 0 {
        return bytes.to_vec();
    }
    let size = varint(&mut bytes);
    let block = match compression {
        4 => decompress_lz4(bytes),
        7 => zstd::bulk::decompress(bytes, size).unwrap(),
        other => panic!("unsupported compression type {other}"),
    };
    assert_eq!(block.len(), size);
    block
}

/// Returns the keys and values of a block. The values of an index block are block handles.
fn entries(block: &[u8], is_index: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
    // The highest bits of the restart count are flags.
    let restarts = u32_at(block, block.len() - 4) & 0x0fff_ffff;
    let mut rest = &block[..block.len() - 4 * (restarts + 1)];
    let mut entries = Vec::new();
    let mut key = Vec::new();
    while !rest.is_empty() {
        let shared = varint(&mut rest);
        let unshared = varint(&mut rest);
        let value_bytes = (!is_index).then(|| varint(&mut rest));
        key.truncate(shared);
        key.extend_from_slice(rest.split_off(..unshared).unwrap());
        let value_bytes = value_bytes.unwrap_or_else(|| {
            assert_eq!(shared, 0, "delta-encoded block handles are unsupported");
            let mut after = rest;
            let _handle = (varint(&mut after), varint(&mut after));
            rest.len() - after.len()
        });
        entries.push((key.clone(), rest.split_off(..value_bytes).unwrap().to_vec()));
    }
    entries
}

fn decompress_lz4(mut input: &[u8]) -> Vec<u8> {
    let length = |input: &mut &[u8], nibble: u8| {
        let mut length = usize::from(nibble);
        let mut has_more = nibble == 15;
        while has_more {
            let byte = *input.split_off_first().unwrap();
            length += usize::from(byte);
            has_more = byte == u8::MAX;
        }
        length
    };
    let mut output = Vec::new();
    while let Some(&token) = input.split_off_first() {
        let literals = length(&mut input, token >> 4);
        output.extend_from_slice(input.split_off(..literals).unwrap());
        let Some(&[low, high]) = input.split_off(..2) else {
            break;
        };
        let distance = usize::from(u16::from_le_bytes([low, high]));
        for _ in 0..length(&mut input, token & 15) + 4 {
            output.push(output[output.len() - distance]);
        }
    }
    output
}

fn varint(input: &mut &[u8]) -> usize {
    let end = input.iter().position(|byte| *byte < 0x80).unwrap();
    let bytes = input.split_off(..=end).unwrap().iter().rev();
    bytes.fold(0, |value, byte| value << 7 | usize::from(byte & 0x7f))
}

fn u32_at(bytes: &[u8], offset: usize) -> usize {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().unwrap()) as usize
}
