//! The fuzz corpus: one directory per target under `tests/fuzz/corpus/`, and one file per input.
//!
//! The file name gives the input's origin and expected result. `valid-*` encodes a real value and
//! must be accepted, `refused-*` is deliberately invalid and must be rejected, and `crash-*` is a
//! regression test for an earlier failure.

use std::fs;
use std::path::PathBuf;

use crate::targets::Target;

/// A corpus input.
#[derive(Debug)]
pub(crate) struct Entry {
    /// File name.
    pub(crate) name: String,
    pub(crate) bytes: Vec<u8>,
}

/// Returns the corpus directory, relative to the package root where Cargo runs tests.
pub(crate) fn root() -> PathBuf {
    PathBuf::from("tests/fuzz/corpus")
}

/// Loads a target's inputs, sorted by name so that every machine replays them in the same order.
pub(crate) fn for_target(target: &Target) -> Vec<Entry> {
    let mut entries: Vec<_> = fs::read_dir(root().join(target.name))
        .into_iter()
        .flatten()
        .map(|file| {
            let file = file.expect("the corpus is readable");
            Entry {
                name: file
                    .file_name()
                    .into_string()
                    .expect("file names are valid UTF-8"),
                bytes: fs::read(file.path()).expect("the corpus is readable"),
            }
        })
        .collect();
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    entries
}

/// Writes an input to a target's corpus.
pub(crate) fn write(target: &str, name: &str, input: &[u8]) {
    let dir = root().join(target);
    fs::create_dir_all(&dir).expect("the corpus is writable");
    fs::write(dir.join(name), input).expect("the corpus is writable");
}
