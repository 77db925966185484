//! Write operations and their results.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::{Number, Value};

use crate::RecordKind::{BoundedCounters, Counters, Flags, Maps, Registers, Sets, SortedSets};
use crate::{ClientError, RecordKind, Target};

/// A write for [`Namespace::write`](crate::Namespace::write) or
/// [`Namespace::batch`](crate::Namespace::batch). The node rejects options that do not apply to the
/// operation.
///
/// ```
/// use atoll_client::Write;
///
/// let lease = Write::put("leader", "worker-7").if_absent().ttl_seconds(30);
/// ```
#[derive(Debug, Clone, Serialize)]
#[must_use]
pub struct Write(Value);

impl Write {
    fn new(kind: RecordKind, op: &str, key: &str) -> Self {
        Self(Target::new(kind, key).to_json()).with("op", op)
    }

    fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0[name] = value.into();
        self
    }

    /// Stores up to 1 MiB in a register.
    pub fn put(key: &str, value: impl AsRef<[u8]>) -> Self {
        Self::new(Registers, "put", key).with("value_base64", STANDARD.encode(value))
    }

    /// Stores a value in a register as JSON.
    pub fn put_json(key: &str, value: &impl Serialize) -> serde_json::Result<Self> {
        Ok(Self::put(key, serde_json::to_vec(value)?).content_type("application/json"))
    }

    /// Adds a positive or negative amount to a counter.
    pub fn increment(key: &str, amount: i64) -> Self {
        Self::new(Counters, "add", key).with("add", amount)
    }

    /// Creates a counter that never drops below `floor`. Fails with `conflict` if it exists.
    pub fn create_bounded(key: &str, value: i64, floor: i64) -> Self {
        Self::new(BoundedCounters, "create", key)
            .with("value", value)
            .with("floor", floor)
    }

    /// Adds to a bounded counter. A negative amount fails with `sold_out` at the floor, or with
    /// `rights_unavailable` if the remaining rights are unreachable or frozen.
    pub fn add_bounded(key: &str, amount: i64) -> Self {
        Self::new(BoundedCounters, "add", key).with("add", amount)
    }

    /// Adds members to a set.
    pub fn add_members(key: &str, members: impl IntoIterator<Item: Into<String>>) -> Self {
        Self::new(Sets, "update", key).with("add", strings(members))
    }

    /// Removes members from a set. A concurrent addition wins.
    pub fn remove_members(key: &str, members: impl IntoIterator<Item: Into<String>>) -> Self {
        Self::new(Sets, "update", key).with("remove", strings(members))
    }

    /// Writes fields of a map.
    pub fn set_fields(
        key: &str,
        fields: impl IntoIterator<Item = (impl Into<String>, impl Into<Value>)>,
    ) -> Self {
        Self::new(Maps, "update", key).with("set", Value::from_iter(fields))
    }

    /// Removes fields from a map. A concurrent update wins.
    pub fn remove_fields(key: &str, fields: impl IntoIterator<Item: Into<String>>) -> Self {
        Self::new(Maps, "update", key).with("remove", strings(fields))
    }

    /// Adds integers or floats to fields of a map. A missing field counts as 0, and concurrent
    /// increments are summed. Fails with `conflict` if a field is not a number.
    pub fn increment_fields(
        key: &str,
        amounts: impl IntoIterator<Item = (impl Into<String>, impl Into<Value>)>,
    ) -> Self {
        Self::new(Maps, "update", key).with("increment", Value::from_iter(amounts))
    }

    /// Adds members to a sorted set, or replaces their scores. Scores must be finite.
    pub fn set_scores(key: &str, scores: impl IntoIterator<Item = (impl Into<String>, f64)>) -> Self {
        Self::new(SortedSets, "update", key).with("set", Value::from_iter(scores))
    }

    /// Adds to the scores of members. A missing member counts as 0, and concurrent increments are
    /// summed.
    pub fn increment_scores(key: &str, amounts: impl IntoIterator<Item = (impl Into<String>, f64)>) -> Self {
        Self::new(SortedSets, "update", key).with("increment", Value::from_iter(amounts))
    }

    /// Removes members from a sorted set. A concurrent update wins.
    pub fn remove_scores(key: &str, members: impl IntoIterator<Item: Into<String>>) -> Self {
        Self::new(SortedSets, "update", key).with("remove", strings(members))
    }

    /// Enables or disables a flag. A concurrent enable wins.
    pub fn set_flag(key: &str, enabled: bool) -> Self {
        Self::new(Flags, "put", key).with("enabled", enabled)
    }

    /// Deletes a whole record, if it exists.
    pub fn delete(kind: RecordKind, key: &str) -> Self {
        Self::new(kind, "delete", key)
    }

    /// Sets the TTL of a record, member or field without changing its value. The TTL of a whole
    /// collection also covers parts that are added later. If the target does not exist, nothing
    /// changes and [`WriteResult::version`] is `None`.
    pub fn expire(target: Target<'_>, seconds: u64) -> Self {
        Self::persist(target).ttl_seconds(seconds)
    }

    /// Removes the TTL of a record, member or field. If the target does not exist, nothing changes
    /// and [`WriteResult::version`] is `None`.
    pub fn persist(target: Target<'_>) -> Self {
        Self(target.to_json())
            .with("op", "expire")
            .with("ttl_seconds", Value::Null)
    }

    /// Sets the content type of a register. The default is `application/octet-stream`.
    pub fn content_type(self, content_type: &str) -> Self {
        self.with("content_type", content_type)
    }

    /// Expires the written values after this time.
    pub fn ttl_seconds(self, seconds: u64) -> Self {
        self.with("ttl_seconds", seconds)
    }

    /// Fails with `precondition_failed` unless the record, member or field has this entity tag.
    /// Preconditions hold across regions only at [`Strong`](crate::Consistency::Strong)
    /// consistency.
    pub fn if_match(self, etag: &str) -> Self {
        self.with("if_match", etag)
    }

    /// Fails with `precondition_failed` if the record, member or field exists.
    pub fn if_absent(self) -> Self {
        self.with("if_none_match", "*")
    }

    /// Replaces only the versions of a register that were read with this causal context.
    pub fn context(self, context: &str) -> Self {
        self.with("context", context)
    }

    /// Rejects NaN and infinite scores and increments, which JSON would represent as `null`.
    pub(crate) fn check_numbers(&self) -> Result<(), ClientError> {
        let is_sorted_set = self.0["type"] == SortedSets.singular();
        let scores = self.0["set"].as_object().filter(|_| is_sorted_set);
        let increments = self.0["increment"].as_object();
        let mut numbers = scores.into_iter().chain(increments).flatten();
        match numbers.find(|(_, number)| !number.is_number()) {
            Some((name, _)) => Err(ClientError::InvalidNumber {
                key: self.key().to_owned(),
                name: name.clone(),
            }),
            None => Ok(()),
        }
    }

    pub(crate) fn key(&self) -> &str {
        self.0["key"].as_str().unwrap_or_default()
    }
}

fn strings(items: impl IntoIterator<Item: Into<String>>) -> Vec<String> {
    items.into_iter().map(Into::into).collect()
}

/// The result of a [`Write`]. A field is `None` if it does not apply, or if the caller is not
/// allowed to read the record.
#[derive(Debug, Clone, Deserialize)]
#[non_exhaustive]
pub struct WriteResult {
    /// An opaque version that sorts by time. `None` if nothing changed.
    pub version: Option<String>,
    /// Entity tag for [`Write::if_match`].
    pub etag: Option<String>,
    /// The counter's new value in the region that applied the write.
    pub value: Option<i128>,
    /// The new values of incremented fields or scores. Integers beyond 64 bits are rounded here,
    /// but [`Namespace::field`](crate::Namespace::field) can read them as `i128`.
    pub values: Option<BTreeMap<String, Number>>,
    /// Number of new set members.
    pub added: Option<u64>,
    /// Number of removed members or fields.
    pub removed: Option<u64>,
}
