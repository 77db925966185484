//! Benchmarking and fault injection tools: `atoll bench`, `atoll damage` and the `atoll wan` relay.
//! No module of the store may depend on this module.

pub(super) mod bench;
pub(super) mod damage;
pub(super) mod wan;
