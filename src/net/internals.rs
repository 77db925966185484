//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::reasons::{describe_validity, sanitize_peer_text};
pub use crate::tls::tls_configs;
