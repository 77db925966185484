//! S3 event notifications (decision 0075).
//!
//! A bucket's rules are matched when an object is written, and the matches are stored in the same
//! commit as the write. An event therefore exists exactly if its write does.

use serde::{Deserialize, Serialize};
use strum::IntoEnumIterator as _;

use crate::model::ids::{Key, SinkName};
use crate::model::objects::bucket::{self, Bucket};
use crate::model::request::Operation;

/// Estimated encoded size of a notification without its strings.
const FIXED_BYTES: usize = 64;

/// An S3 event type, named as in the `eventName` field of an event message.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::EnumIter, strum::IntoStaticStr,
)]
pub enum EventType {
    #[strum(serialize = "ObjectCreated:Put")]
    Put,
    #[strum(serialize = "ObjectCreated:Post")]
    Post,
    #[strum(serialize = "ObjectCreated:Copy")]
    Copy,
    #[strum(serialize = "ObjectCreated:CompleteMultipartUpload")]
    CompleteMultipartUpload,
    #[strum(serialize = "ObjectRemoved:Delete")]
    Delete,
    #[strum(serialize = "ObjectRemoved:DeleteMarkerCreated")]
    DeleteMarkerCreated,
    #[strum(serialize = "ObjectTagging:Put")]
    TaggingPut,
    #[strum(serialize = "ObjectTagging:Delete")]
    TaggingDelete,
    #[strum(serialize = "ObjectAcl:Put")]
    AclPut,
    #[strum(serialize = "LifecycleExpiration:Delete")]
    ExpirationDelete,
    #[strum(serialize = "LifecycleExpiration:DeleteMarkerCreated")]
    ExpirationDeleteMarkerCreated,
    #[strum(serialize = "LifecycleTransition")]
    Transition,
    #[strum(serialize = "ObjectRestore:Post")]
    RestorePost,
    #[strum(serialize = "ObjectRestore:Completed")]
    RestoreCompleted,
}

impl EventType {
    /// Returns the type of event that an operation causes. The S3 API refines the type according to
    /// the request.
    #[must_use]
    pub fn for_operation(operation: &Operation) -> Option<Self> {
        match operation {
            Operation::PutObject { version, .. } | Operation::RestoreObject { version, .. } => {
                Some(if version.is_delete_marker {
                    Self::DeleteMarkerCreated
                } else {
                    Self::Put
                })
            }
            Operation::RemoveObjectVersion { .. } => Some(Self::Delete),
            Operation::TagObject { .. } => Some(Self::TaggingPut),
            Operation::SetObjectAcl { .. } => Some(Self::AclPut),
            Operation::SetObjectStorage { .. } => Some(Self::RestorePost),
            _ => None,
        }
    }

    /// Returns whether a pattern such as `s3:ObjectCreated:*` includes this type.
    #[must_use]
    pub fn matches(self, pattern: &str) -> bool {
        let name = <&str>::from(self);
        pattern
            .strip_prefix("s3:")
            .is_some_and(|pattern| pattern == name || pattern.strip_suffix(":*") == name.split(':').next())
    }

    /// Returns whether a pattern includes at least one type.
    #[must_use]
    pub fn is_supported(pattern: &str) -> bool {
        Self::iter().any(|event| event.matches(pattern))
    }

    #[must_use]
    pub(crate) fn creates_delete_marker(self) -> bool {
        matches!(
            self,
            Self::DeleteMarkerCreated | Self::ExpirationDeleteMarkerCreated
        )
    }
}

/// The XML element in which a client configured a rule. All kinds behave the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RuleKind {
    Queue,
    Topic,
    Function,
}

/// One rule of a bucket's notification configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationRule {
    pub id: String,
    pub kind: RuleKind,
    pub arn: String,
    pub sink: SinkName,
    /// Patterns for [`EventType::matches`].
    pub events: Vec<String>,
    pub prefix: Option<String>,
    pub suffix: Option<String>,
}

impl NotificationRule {
    /// Returns the rules of a bucket, which are stored as a JSON document.
    #[must_use]
    pub fn all_of(bucket: &Bucket) -> Vec<Self> {
        let document = bucket.documents.get(bucket::NOTIFICATION);
        document
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    fn matches(&self, event: EventType, key: &str) -> bool {
        self.events.iter().any(|pattern| event.matches(pattern))
            && self.prefix.as_ref().is_none_or(|prefix| key.starts_with(prefix))
            && self.suffix.as_ref().is_none_or(|suffix| key.ends_with(suffix))
    }
}

/// The request that caused an event. All fields are empty for lifecycle expirations and restores.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Cause {
    pub principal: String,
    pub source_ip: String,
    pub request_id: String,
}

/// An event that must be delivered to one sink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub event: EventType,
    pub sink: SinkName,
    pub rule_id: String,
    pub bucket_owner: String,
    pub cause: Cause,
}

impl Notification {
    /// Discards the details, which identify the client. The sink remains, so that it reports a gap.
    pub fn redact(&mut self) {
        self.rule_id.clear();
        self.bucket_owner.clear();
        self.cause = Cause::default();
    }

    /// Returns a notification for each rule of `bucket` that matches an event on `key`.
    pub fn matching(bucket: &Bucket, key: &Key, event: EventType, cause: impl Fn() -> Cause) -> Vec<Self> {
        let rules = NotificationRule::all_of(bucket)
            .into_iter()
            .filter(|rule| rule.matches(event, key.as_str()));
        let notifications = rules.map(|rule| Self {
            event,
            sink: rule.sink,
            rule_id: rule.id,
            bucket_owner: bucket.owner.clone(),
            cause: cause(),
        });
        notifications.collect()
    }

    /// Returns an upper bound on the encoded size.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let Cause {
            principal,
            source_ip,
            request_id,
        } = &self.cause;
        let texts = [
            &self.rule_id,
            &self.bucket_owner,
            principal,
            source_ip,
            request_id,
        ];
        FIXED_BYTES + texts.iter().map(|text| text.len()).sum::<usize>()
    }
}
