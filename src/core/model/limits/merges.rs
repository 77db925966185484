//! Limits of merge handlers. They are not configurable, because a merge must succeed or fail in the
//! same way in every region.

/// Maximum number of uploaded handlers per tenant. Every node stores them, at up to 1 MiB each.
pub const HANDLERS_MAX: usize = 16;
/// Maximum length of the field name in `max-field:NAME`, which is sent in a response header.
pub(crate) const MERGE_FIELD_BYTES_MAX: usize = 64;
/// Maximum number of concurrent merges per node. Their linear memories total at most 256 MiB.
pub const MERGES_MAX: usize = 8;
/// Maximum total size of the siblings in one merge: four values of the maximum size.
pub const MERGE_INPUT_BYTES_MAX: usize = 4 << 20;
/// Maximum depth to which `json-merge` descends. Each level parses its input again.
pub const MERGE_JSON_DEPTH_MAX: usize = 32;
/// Fuel for any merge. One unit is about one instruction, so a loop stops within a fraction of a
/// second.
pub const MERGE_FUEL: u64 = 10_000_000;
/// Additional fuel per byte of input, so that a handler can parse and print large values.
pub const MERGE_FUEL_PER_BYTE: u64 = 100;
/// Maximum linear memory of a module: eight times the largest input.
pub const MERGE_MEMORY_BYTES_MAX: usize = 32 << 20;
/// Maximum size of a module's table. Equal to the interpreter's limit on functions.
pub const MERGE_TABLE_ELEMENTS_MAX: usize = 10_000;
/// Maximum call depth of a module. Sufficient for a recursive parser.
pub const MERGE_CALL_DEPTH_MAX: usize = 1000;
/// Maximum size of the interpreter's value stack, which is allocated on the heap.
pub const MERGE_STACK_BYTES_MAX: usize = 1 << 20;
/// Maximum total size of the modules in a node's cache. One tenant can fill a quarter of it. A
/// module with deeply nested blocks can occupy about 100 times its size once it is compiled.
pub const COMPILED_HANDLERS_BYTES_MAX: usize = 4 << 20;
/// Minimum size that a cached module is charged, which limits the cache to 64 modules.
pub const COMPILED_HANDLER_BYTES_MIN: usize = 64 << 10;
