//! Requests for records as the model has them: each name and header of HTTP is read here, once.

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::api::body::RequestBody;
use crate::api::endpoints::Handler;
use crate::api::headers::DataHeaders;
use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::v1::data::idempotency::idempotency_of;
use crate::api::v1::data::preconditions::ReadConditions;
use crate::api::v1::data::{batch, read_body};
use crate::api::{Api, body, path};
use crate::context::admissions::Admission;
use crate::model::hlc::WallTime;
use crate::model::ids::{Namespace, SubKey};
use crate::model::limits;
use crate::model::record::{RecordId, RecordType, RowId, Version};
use crate::model::request::{Action, Operation, Query, Request, Transaction, WriteRequest};

/// Makes an operation.
pub(crate) type Make = fn(&Given<'_>) -> Result<Operation, Problem>;

/// What an operation is made of: a request, or an entry of a batch.
pub(crate) struct Given<'a> {
    pub(crate) http: &'a HttpRequest<'a>,
    /// None of a request of its own.
    pub(crate) entry: Option<&'a RawValue>,
    /// The versions of a register that the client has read.
    pub(crate) context: Option<Vec<Version>>,
    /// The member or field in the path.
    part: Option<SubKey>,
    pub(crate) now: WallTime,
}

impl<'a> Given<'a> {
    /// An entry of a batch.
    pub(super) fn entry(
        http: &'a HttpRequest<'a>,
        entry: &'a RawValue,
        context: Option<Vec<Version>>,
        now: WallTime,
    ) -> Self {
        Self {
            http,
            entry: Some(entry),
            context,
            part: None,
            now,
        }
    }

    /// The fields of the body, or those of the entry that are its own.
    ///
    /// # Errors
    /// 400.
    pub(crate) fn json<T: Deserialize<'a>>(&self) -> Result<T, Problem> {
        match self.entry {
            None => body::parse_object(self.http.body),
            Some(entry) => batch::own_fields(entry),
        }
    }

    /// Nothing more is to be said.
    ///
    /// # Errors
    /// 400 for an entry that says more.
    pub(crate) fn nothing(&self) -> Result<(), Problem> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Nothing {}

        if self.entry.is_some() {
            let Nothing {} = self.json()?;
        }
        Ok(())
    }

    /// The member or field in the path.
    ///
    /// # Errors
    /// 500 where it has none, which the table of endpoints rules out.
    pub(crate) fn part(&self) -> Result<SubKey, Problem> {
        self.part.clone().ok_or_else(Problem::internal)
    }
}

/// Reads a request for records, and the conditions under which what it asks for is shown.
///
/// # Errors
/// 400, which says what would be right; 413 for what does not fit into a commit; 503 for what can wait while the region has trouble.
pub(super) async fn read(
    api: &Api,
    http: &HttpRequest<'_>,
    body: &mut RequestBody,
    admission: &Admission,
) -> Result<(Request, ReadConditions), Problem> {
    // What is wrong with names and headers is said before a value is sent.
    let namespace = http.namespace()?;
    let named = named(http, namespace)?;
    let mut asked = DataHeaders::parse(api, http)?;
    asked.check_priority(api)?;
    // All of it is here before the time of the request begins, and before anything is waited for.
    let body = read_body(http, body, admission).await?;
    let http = &HttpRequest { body: &body, ..*http };
    let action = match http.endpoint.handler {
        Handler::Read(record_type, _) => reading(http, namespace, record_type, named)?,
        _ => {
            let transaction = transaction(api, http, namespace, named, &mut asked)?;
            check(&transaction)?;
            Action::Write(transaction)
        }
    };
    let request = Request {
        consistency: asked.level,
        session: asked.session,
        may_answer_elsewhere: asked.may_answer_elsewhere,
        staleness_max: asked.staleness_max,
        timeout: asked.timeout.unwrap_or(api.settings.write_timeout),
        trace: http.trace.copied(),
        is_low_priority: asked.is_low_priority == Some(true),
        ..http.request(api, namespace.clone(), action)?
    };
    Ok((request, asked.conditions))
}

/// The record in the path, with its member or field; none of listings and batches.
fn named(http: &HttpRequest<'_>, namespace: &Namespace) -> Result<Option<RowId>, Problem> {
    let endpoint = http.endpoint;
    let (Handler::Read(record_type, _) | Handler::Write(record_type, ..)) = endpoint.handler else {
        return Ok(None);
    };
    if endpoint.names == 1 {
        return Ok(None);
    }
    let key = path::key(http.names[1])?;
    let part = record_type.part_name().filter(|_| endpoint.names > 2);
    let part = part.map(|part| path::sub_key(part, http.names[2]));
    Ok(Some(RowId {
        record: RecordId::new(namespace.clone(), record_type, key),
        sub_key: part.transpose()?,
    }))
}

/// The write that is asked for, or all of a batch.
fn transaction(
    api: &Api,
    http: &HttpRequest<'_>,
    namespace: &Namespace,
    named: Option<RowId>,
    asked: &mut DataHeaders,
) -> Result<Transaction, Problem> {
    let now = api.settings.clock.now();
    let idempotency = match &asked.idempotency_key {
        Some(key) => Some(idempotency_of(key, http, &asked.conditions)?),
        None => None,
    };
    let (Handler::Write(_, _, make), Some(RowId { record, sub_key })) = (http.endpoint.handler, named) else {
        let writes = batch::writes(namespace, http, now)?;
        return Ok(Transaction {
            writes,
            idempotency,
            bucket: None,
        });
    };
    let operation = make(&Given {
        http,
        entry: None,
        context: asked.context.take(),
        part: sub_key,
        now,
    })?;
    let precondition = std::mem::take(&mut asked.conditions).into_one();
    let write = WriteRequest::new(record.namespace, record.key, precondition, operation);
    let writes = vec![write];
    Ok(Transaction {
        writes,
        idempotency,
        bucket: None,
    })
}

/// Refuses what no commit takes.
fn check(transaction: &Transaction) -> Result<(), Problem> {
    check_count(transaction.changes_max())?;
    // `>`: exactly the limit is allowed.
    if transaction.size_bytes() > limits::COMMIT_BYTES_MAX {
        return Err(Problem::too_large(
            "the data to write, keys included,",
            limits::COMMIT_BYTES_MAX,
        ));
    }
    Ok(())
}

/// Refuses more changes than a commit takes.
///
/// # Errors
/// 400 that names the limit.
pub(super) fn check_count(changes: usize) -> Result<(), Problem> {
    // `>`: exactly the limit is allowed.
    if changes > limits::OPERATIONS_PER_REQUEST_MAX {
        return Err(Problem::invalid(format!(
            "the request makes {changes} changes, more than the limit of {}: split it into \
             smaller requests; atomicity applies only within a request",
            limits::OPERATIONS_PER_REQUEST_MAX
        )));
    }
    Ok(())
}

/// What is asked for: a row, or a listing.
fn reading(
    http: &HttpRequest<'_>,
    namespace: &Namespace,
    record_type: RecordType,
    named: Option<RowId>,
) -> Result<Action, Problem> {
    Ok(Action::Read(match named {
        // The members or fields of a record, and not one of them.
        Some(row) if record_type.has_parts() && row.sub_key.is_none() => {
            Query::Parts(row.record, http.query.page()?)
        }
        Some(row) => return Ok(Action::Get(row)),
        None => Query::Keys {
            namespace: namespace.clone(),
            record_type,
            prefix: http.query.key_text("prefix")?.unwrap_or_default().to_owned(),
            page: http.query.page()?,
        },
    }))
}
