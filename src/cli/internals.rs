//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::commands::data::load::record::InputRecordReader;
pub use crate::commands::protection::recovery_secrets::RecoverySecrets;
pub use crate::lines::LineReader;
