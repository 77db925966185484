//! Executes merge handlers (decision 0080).
//!
//! A merge is a deterministic function of the handler and the siblings' values, oldest first. It
//! can take seconds, so a node must not run it on the async runtime.

mod built_in;
#[cfg(test)]
mod merge_test;
mod registry;
mod report;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
mod wasm;

use atoll_core::inject_bug;
use atoll_core::model::limits;
use atoll_core::model::records::{BuiltIn, MergeError, MergeFailure};
use bytes::Bytes;

pub use registry::MergeHandlers;
pub use report::{describe_failure, run_samples};
pub(crate) use wasm::ModuleCache;
pub use wasm::{Module, digest};

/// A handler that is ready to run.
pub enum Program {
    BuiltIn(BuiltIn),
    Module(Module),
}

impl Program {
    /// Merges `values`, which are ordered from oldest to newest.
    pub fn merge(&self, values: &[Bytes]) -> Result<Bytes, MergeError> {
        input_size(values)?;
        inject_bug!(
            MergeOnlyTwoSiblings,
            if values.len() > 2 {
                return self.merge(&values[1..]);
            }
        );
        match self {
            Self::BuiltIn(handler) => output(&built_in::merge(handler, values)?),
            Self::Module(module) => module.merge(values),
        }
    }
}

/// Returns the total size of `values`, or an error if they are too large to merge.
pub(crate) fn input_size(values: &[Bytes]) -> Result<usize, MergeError> {
    match values.iter().map(Bytes::len).sum() {
        size @ ..=limits::MERGE_INPUT_BYTES_MAX => Ok(size),
        size => Err(MergeFailure::InvalidInput.because(format!(
            "the siblings total {size} bytes, but the limit is {}",
            limits::MERGE_INPUT_BYTES_MAX
        ))),
    }
}

/// Copies a result, after checking that a client could write it back.
fn output(merged: &[u8]) -> Result<Bytes, MergeError> {
    match merged.len() {
        ..=limits::VALUE_BYTES_MAX => Ok(Bytes::copy_from_slice(merged)),
        size => Err(MergeFailure::InvalidOutput.because(format!(
            "the result has {size} bytes, but the limit for a value is {}",
            limits::VALUE_BYTES_MAX
        ))),
    }
}
