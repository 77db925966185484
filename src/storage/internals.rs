//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::chunk_references::manifest_references;
pub use crate::disks::marker::DiskRegistry;
pub use crate::identity::{decode as decode_identity, encode as encode_identity};
pub use crate::pack_catalog::IndexEntry;
#[cfg(any(test, feature = "rocksdb"))]
pub use crate::rocks::codec::Codec;
#[cfg(any(test, feature = "rocksdb"))]
pub use crate::torn_tail::read_marker;
