//! Keeps stored values out of the responses to callers whose policy allows writing a record but not
//! reading it (decision 0056).

use crate::api::Api;
use crate::api::http_request::HttpRequest;
use crate::api::problem::{Code, Problem};
use crate::api::v1::data::errors;
use crate::context::errors::{Committed, RegionError};
use crate::context::policies::PolicyBudget;
use crate::context::views::QueryResult;
use crate::coordinator::Response;
use crate::model::access::Principal;
use crate::model::idempotency::Fingerprint;
use crate::model::limits;
use crate::model::policy::{AccessRequest, Permission};
use crate::model::record::RecordType;
use crate::model::request::{
    Action, Operation, Precondition, Request, Transaction, WriteEffect, WriteRejection, WriteRequest,
};

/// Marks a write whose caller may not read all of the records that it changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteOnly {
    /// Whether the write changes nothing for some stored values, as a removal does. Its version and
    /// session token would then show whether anything was stored.
    hides_version: bool,
}

impl WriteOnly {
    /// Restricts `request` if it is a write by a caller who may not read the affected records.
    ///
    /// # Errors
    /// 403 if the success of the write would reveal a stored value.
    pub(super) fn restrict(
        api: &Api,
        http: &HttpRequest<'_>,
        request: &mut Request,
    ) -> Result<Option<Self>, Problem> {
        // Every role that can write can also read, so only a policy can forbid reading.
        let (Some(context), Action::Write(transaction)) = (http.context, &mut request.action) else {
            return Ok(None);
        };
        let identity = (http.caller.principal, Some(&http.caller.grant));
        let unreadable =
            api.region
                .context()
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
                });
        let unreadable = unreadable.map_err(errors::problem)?;
        if unreadable.is_empty() {
            return Ok(None);
        }
        check(&unreadable)?;
        let hides_version = unreadable.iter().any(|write| removes(&write.operation));
        bind_to_caller(transaction, http);
        Ok(Some(Self { hides_version }))
    }

    /// Removes everything that depends on stored values from the result of a successful write. This
    /// also covers results that are replayed for an idempotency key.
    pub(super) fn redact(self, response: &mut Response) {
        match &mut response.result {
            Ok(output) => {
                if let QueryResult::Written(written) = &mut output.value {
                    for result in written.outcome.iter_mut().flatten() {
                        (result.tag, result.effect) = (None, WriteEffect::Written);
                        result.version = result.version.filter(|_| !self.hides_version);
                    }
                }
            }
            Err(RegionError::TimedOut {
                committed: Committed::Locally { version, session },
                ..
            }) if self.hides_version => (*version, *session) = (None, String::new()),
            Err(_) => {}
        }
    }

    /// Describes a rejected write without the current entity tag.
    pub(super) fn rejection(self, rejection: &WriteRejection) -> Problem {
        match rejection {
            WriteRejection::PreconditionFailed { .. } => {
                Problem::new(Code::PreconditionFailed, "the precondition does not hold")
            }
            _ => errors::rejected(rejection),
        }
    }

    /// Whether the response must omit the session token.
    pub(super) fn hides_session(self) -> bool {
        self.hides_version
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
        if let Operation::AddCounter { amount } = write.operation {
            total = total.saturating_add(amount.unsigned_abs());
        }
    }
    if total > limits::WRITE_ONLY_COUNTER_CHANGE_MAX {
        let limit = limits::WRITE_ONLY_COUNTER_CHANGE_MAX;
        let detail =
            format!("changing counters by more than {limit} in one request requires atoll:GetRecord");
        return Err(Problem::new(Code::Forbidden, detail));
    }
    Ok(())
}

fn removes(operation: &Operation) -> bool {
    match operation {
        Operation::PutRegister { .. } | Operation::AddCounter { .. } | Operation::PutFlag { .. } => false,
        Operation::UpdateSet { add, remove } => add.is_empty() || !remove.is_empty(),
        Operation::UpdateMap { set, remove } => set.is_empty() || !remove.is_empty(),
        _ => true,
    }
}

/// Prevents the replay of another client's request, which would confirm the value that it wrote.
fn bind_to_caller(transaction: &mut Transaction, http: &HttpRequest<'_>) {
    if let (Some(idempotency), Principal::Key(id)) = (&mut transaction.idempotency, http.caller.principal) {
        let id = id.to_string();
        idempotency.fingerprint = Fingerprint::from_parts(&[&idempotency.fingerprint.0, id.as_bytes()]);
    }
}
