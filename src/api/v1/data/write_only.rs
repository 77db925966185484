//! Redacts responses for write-only callers. If a caller's policy allows writing a record but not
//! reading it, the response must not reveal the stored value (decision 0056).

use atoll_cluster::metadata::PolicyBudget;
use atoll_coordinator::request::response::Response;
use atoll_core::model::records::RecordType;
use atoll_core::model::records::idempotency::Fingerprint;
use atoll_core::model::request::{
    Action, Operation, Precondition, Request, Transaction, WriteEffect, WriteRejection, WriteRequest,
};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::policy::{AccessRequest, Permission};
use atoll_core::model::{Committed, RequestError, limits};

use crate::errors;
use crate::http_request::HttpRequest;
use crate::problem::{Code, Problem};
use crate::state::DataApi;

/// Marks a write whose response must be redacted, because the caller has no read permission for at
/// least one of the affected records.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteOnly {
    /// Whether to omit the version and session token from the response. Set for writes that can be
    /// no-ops, such as removals, where these fields would reveal whether a value was stored.
    pub(super) hides_version: bool,
}

impl WriteOnly {
    /// Applies the write-only restrictions if `request` writes a record that the caller is not
    /// allowed to read. Returns `None` for all other requests.
    ///
    /// # Errors
    /// Returns 403 if the success of the write would reveal a stored value.
    pub(super) fn restrict(
        api: &DataApi,
        http: &HttpRequest<'_>,
        request: &mut Request,
    ) -> Result<Option<Self>, Problem> {
        // Every role that can write can also read, so only a policy can forbid reading.
        let (Some(context), Action::Write(transaction)) = (http.context, &mut request.action) else {
            return Ok(None);
        };
        let identity = (http.caller.principal, Some(&http.caller.grant));
        let unreadable =
            api.authorizer
                .evaluate(&PolicyBudget::default(), identity, context, |requester| {
                    let is_unreadable = |write: &&WriteRequest| {
                        let read = AccessRequest::for_namespace(
                            Permission::GetRecord,
                            &write.namespace,
                            Some(write.key.as_str()),
                        );
                        !requester.is_allowed(&read, None)
                    };
                    transaction
                        .writes
                        .iter()
                        .filter(is_unreadable)
                        .collect::<Vec<_>>()
                })?;
        if unreadable.is_empty() {
            return Ok(None);
        }
        check(&unreadable)?;
        let hides_version = unreadable.iter().any(|write| removes(&write.operation));
        bind_to_caller(transaction, http);
        Ok(Some(Self { hides_version }))
    }

    /// Redacts the result of a successful write by removing all fields that depend on stored
    /// values. Results that are replayed for an idempotency key are redacted too.
    pub(super) fn redact(self, response: &mut Response) {
        match &mut response.result {
            Ok(output) => {
                if let QueryResult::Written(written) = &mut output.value {
                    for result in written.outcome.iter_mut().flatten() {
                        result.tag = None;
                        result.effect = WriteEffect::Written;
                        result.version = result.version.filter(|_| !self.hides_version);
                    }
                }
            }
            Err(RequestError::TimedOut {
                committed: Committed::Locally { version, session },
                ..
            }) if self.hides_version => {
                *version = None;
                *session = String::new();
            }
            Err(_) => {}
        }
    }

    /// Builds the error response for a rejected write without revealing the record's current entity
    /// tag.
    pub(super) fn rejection(self, rejection: &WriteRejection) -> Problem {
        match rejection {
            WriteRejection::PreconditionFailed { .. } => {
                Problem::new(Code::PreconditionFailed, "the precondition does not hold")
            }
            _ => errors::rejected(rejection),
        }
    }
}

/// Rejects writes that could be used to test a guess about a stored value.
fn check(writes: &[&WriteRequest]) -> Result<(), Problem> {
    let mut total: u64 = 0;
    for write in writes {
        let creates_register = write.precondition == Precondition::Absent
            && write.operation.record_type() == RecordType::Register;
        if write.precondition != Precondition::None && !creates_register {
            let detail = "this precondition requires atoll:GetRecord; without that permission, \
                          only `If-None-Match: *` on a register is allowed";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        if let Operation::Bounded(_) = write.operation {
            let detail =
                "changing a bounded counter requires atoll:GetRecord, because a rejection reveals its value";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        if let Operation::AddCounter { amount } = write.operation {
            total = total.saturating_add(amount.unsigned_abs());
        }
        if let Operation::UpdateFields(_, update) = &write.operation {
            let amounts = update
                .increment
                .iter()
                .map(|(_, amount)| amount.to_f64().abs().ceil() as u64);
            total = amounts.fold(total, u64::saturating_add);
        }
    }
    if total > limits::WRITE_ONLY_COUNTER_CHANGE_MAX {
        let limit = limits::WRITE_ONLY_COUNTER_CHANGE_MAX;
        let detail = format!(
            "changing counters, fields or scores by more than {limit} in one request requires atoll:GetRecord"
        );
        return Err(Problem::new(Code::Forbidden, detail));
    }
    Ok(())
}

fn removes(operation: &Operation) -> bool {
    match operation {
        Operation::PutRegister { .. } | Operation::AddCounter { .. } | Operation::PutFlag { .. } => false,
        Operation::UpdateSet { add, remove } => add.is_empty() || !remove.is_empty(),
        Operation::UpdateMap { set, remove } => set.is_empty() || !remove.is_empty(),
        Operation::UpdateFields(_, update) => update.only_removes() || !update.remove.is_empty(),
        _ => true,
    }
}

/// Includes the caller's key or user ID in the idempotency fingerprint. Otherwise, a caller could
/// test a guess about another client's write by sending the same request and checking for a
/// replayed response.
fn bind_to_caller(transaction: &mut Transaction, http: &HttpRequest<'_>) {
    if let Some(idempotency) = &mut transaction.idempotency
        && let Some(id) = http.caller.principal.username()
    {
        idempotency.fingerprint = Fingerprint::from_parts(&[&idempotency.fingerprint.0, id.as_bytes()]);
    }
}
