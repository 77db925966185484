//! Restores a losing version by writing it again.
//!
//! The write is an ordinary write by the caller. It has a new timestamp, replicates to all regions,
//! and is subject to quotas, bucket policies and the namespace's consistency level.

use std::sync::Arc;

use atoll_cluster::metadata::PolicyBudget;
use atoll_core::format::values::decode_lost_object;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{Namespace, SubKey};
use atoll_core::model::objects::bucket::{Bucket, Versioning};
use atoll_core::model::objects::object::{
    ObjectTags, ObjectValue, ObjectVersion, owning_version, tags_sub_key,
};
use atoll_core::model::objects::{Cause, EventType, Notification};
use atoll_core::model::records::change::Content;
use atoll_core::model::records::rows::{Collection, FieldUpdate};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{Action, Operation, Precondition, Request, Transaction, WriteRequest};
use atoll_core::model::results::ConflictView;
use atoll_objects::{Stored, UploadDestination, UploadKind};
use atoll_runtime::admission::Admission;
use bytes::Bytes;

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::Post;
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler};
use crate::errors::rejected;
use crate::http_request::HttpRequest;
use crate::problem::{Code, HttpResult, PROBLEM_MEDIA_TYPE, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Post,
    "/v1/cluster/conflicts/restore",
    "Writes a losing version again, so that it replaces the current version in all regions.",
    Handler::Admins("conflict.restore", |api, http| Box::pin(restore(api, http))),
    Reveals::Values,
    EngineChoice::IdInQuery,
)
.query(&[Text("id", "The ID of an entry in this region's conflict log")])
.responses(204, "The version was written", BodyContentType::Empty)
.responses(
    404,
    "`not_found`: this region has no such entry",
    BodyContentType::Other(PROBLEM_MEDIA_TYPE),
)
.responses(
    409,
    "`conflict`: the version cannot be restored",
    BodyContentType::Other(PROBLEM_MEDIA_TYPE),
)];

async fn restore(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let id = http.query.text("id").unwrap_or_default();
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let scope = http.tenant().map(Namespace::for_tenant);
    let conflict = api
        .inspector
        .conflict(scope, api.scope.unqualify(id), &admission)
        .await?
        .ok_or_else(|| {
            Problem::not_found(format!(
                "the conflict log of {} has no entry {id}: entries expire, and each region assigns its \
                 own IDs; list the conflicts again",
                api.identity.region
            ))
        })?;
    let ConflictView {
        record,
        field,
        value,
        content_type,
        ..
    } = conflict;
    let restore = Restore {
        api,
        http,
        record: &record,
        admission,
    };
    let operation = match (record.record_type, field, value) {
        _ if record.namespace.is_system() => {
            return Err(not_restorable(
                "it is a system record; change the setting or access key again",
            ));
        }
        (RecordType::Object, Some(part), value) => {
            Box::pin(restore.object(&part, value)).await?;
            return Ok(responses::no_content());
        }
        (RecordType::Register, _, Some(payload)) => Operation::PutRegister {
            content: Content {
                content_type: content_type.unwrap_or_else(|| "application/octet-stream".to_owned()),
                payload,
                expires_at: None,
            },
            context: None,
        },
        (RecordType::Map, Some(field), Some(value)) => Operation::UpdateMap {
            set: vec![(field, value)],
            remove: Vec::new(),
        },
        (RecordType::SortedSet, Some(member), Some(score)) => {
            let update = FieldUpdate {
                set: vec![(member, score)],
                ..FieldUpdate::default()
            };
            Operation::update_fields(Collection::SortedSet, update)
        }
        (RecordType::Register, _, None) => Operation::DeleteRegister { context: None },
        _ => {
            return Err(not_restorable(
                "it is not a register, a map field, a score or an object",
            ));
        }
    };
    restore.write(operation, None).await?;
    Ok(responses::no_content())
}

fn not_restorable(reason: &str) -> Problem {
    Problem::new(
        Code::Conflict,
        format!("the losing version cannot be restored: {reason}"),
    )
}

/// The state of a restore of one record.
struct Restore<'a> {
    api: &'a ClusterApi,
    http: &'a HttpRequest<'a>,
    record: &'a RecordId,
    admission: Admission,
}

impl Restore<'_> {
    /// Restores an object version, a delete or a tag set. `part` is the sub-key of the losing row.
    async fn object(&self, part: &SubKey, value: Option<Bytes>) -> Result<(), Problem> {
        let bucket = self
            .api
            .namespaces
            .read(&self.record.namespace, |config| config.bucket.clone());
        let bucket =
            bucket.ok_or_else(|| not_restorable("its bucket was deleted; create the bucket again"))?;
        let value = value
            .as_deref()
            .map(decode_lost_object)
            .transpose()
            .map_err(RequestError::from)?;
        let lost = match value {
            Some(ObjectValue::Version(lost)) => lost,
            Some(ObjectValue::Tags(tags)) => return self.tags(&bucket, part, tags).await,
            Some(ObjectValue::Tombstone { .. }) | None => Arc::new(ObjectVersion::delete_marker()),
        };
        let keeps_versions = bucket.versioning == Versioning::Enabled;
        // The data must stay pinned until the record refers to it.
        let stored = self.pin(&lost, keeps_versions).await?;
        let version = Arc::new(ObjectVersion {
            // As for a copy, the ACL is omitted, so that a restore never publishes an object.
            headers: lost.visible_headers().cloned().collect(),
            bytes: stored.bytes.clone(),
            ..ObjectVersion::clone(&lost)
        });
        let operation = Operation::PutObject {
            version,
            keeps_versions,
        };
        self.write(operation.with_versioning(bucket.versioning), Some(&bucket))
            .await
            .map(drop)
    }

    async fn tags(&self, bucket: &Bucket, part: &SubKey, lost: ObjectTags) -> Result<(), Problem> {
        let id = owning_version(part);
        if tags_sub_key(&id).as_ref() != Some(part) {
            return Err(not_restorable(
                "it is an ACL or a storage class; set it again through the S3 API",
            ));
        }
        let operation = Operation::TagObject {
            id,
            timestamp: lost.version,
            tags: lost.tags,
        };
        if self.write(operation, Some(bucket)).await? {
            Ok(())
        } else {
            Err(not_restorable("the tagged object version no longer exists"))
        }
    }

    /// Copies a version's chunks to a majority of the partition's nodes, and pins the chunks.
    async fn pin(&self, lost: &Arc<ObjectVersion>, keeps_versions: bool) -> Result<Stored, Problem> {
        let objects = &self.api.objects;
        let bucket = &self.record.namespace;
        let key = &self.record.key;
        let readable = objects.check_readable(bucket, key, lost, &self.admission).await;
        readable.map_err(|error| match error {
            RequestError::Unavailable { .. } => not_restorable(
                "no reachable node has the object's data; if all regions are reachable, the data \
                 was garbage-collected, so restore the object from a backup",
            ),
            other => other.into(),
        })?;
        let to = UploadDestination {
            bucket,
            key,
            writer: self.http.tenant(),
            kind: UploadKind::Object { keeps_versions },
        };
        Ok(objects
            .join(&to, std::slice::from_ref(lost), &self.admission)
            .await?)
    }

    /// Executes `operation` as the caller. Returns whether it changed the record.
    async fn write(&self, operation: Operation, bucket: Option<&Bucket>) -> Result<bool, Problem> {
        let api = self.api;
        let namespace = &self.record.namespace;
        let key = &self.record.key;
        let mut write = WriteRequest::new(namespace.clone(), key.clone(), Precondition::None, operation);
        if let Some((bucket, event)) = bucket.zip(EventType::for_operation(&write.operation)) {
            write.notifications = Notification::matching(bucket, key, event, Cause::default);
        }
        let transaction = Transaction {
            bucket: bucket.map(Bucket::revision),
            ..Transaction::single(write)
        };
        let request = Request {
            consistency: None,
            timeout: api.settings.write_timeout,
            trace: self.http.trace.copied(),
            principal: self.http.caller.principal,
            context: self.http.context.cloned().map(Box::new),
            ..Request::new(namespace.clone(), Action::Write(transaction))
        };
        api.security
            .authorizer
            .authorize(&request, &PolicyBudget::default())?;
        let written = Box::pin(api.objects.execute(request, &self.admission))
            .await?
            .into_written()?;
        let applied = written.outcome.map_err(|batch| rejected(&batch.rejection))?;
        Ok(applied.iter().any(|applied| applied.version.is_some()))
    }
}
