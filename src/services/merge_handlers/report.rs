//! Tests a merge handler on sample values, for the admin API and for local runs of the CLI.

use atoll_client::admin::merge_handlers::{HandlerFailure, HandlerFailureReason, HandlerReport};
use atoll_core::model::records::MergeError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use crate::merge_handlers::Program;

/// Runs `program` on `values` and on variations of them.
pub fn run_samples(program: &Program, values: &[Bytes]) -> HandlerReport {
    let result = program.merge(values);
    let reproduces = |values: Vec<Bytes>| result.is_ok() && program.merge(&values) == result;
    HandlerReport {
        deterministic: reproduces(values.to_vec()),
        order_independent: reproduces(values.iter().rev().cloned().collect()),
        idempotent: reproduces(values.iter().chain(&result).cloned().collect()),
        value_base64: result.as_ref().ok().map(|value| STANDARD.encode(value)),
        error: result.as_ref().err().map(describe_failure),
    }
}

/// Converts the error of a handler to its API representation.
pub fn describe_failure(error: &MergeError) -> HandlerFailure {
    let reason: &str = error.reason.into();
    HandlerFailure {
        reason: HandlerFailureReason::from(reason),
        detail: error.to_string(),
    }
}
