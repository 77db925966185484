//! Requests with which a log consumer reads a partition on any node of its region.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::causality::VersionVector;
use crate::model::ids::{Namespace, RegionId, SinkName};
use crate::model::objects::Notification;
use crate::model::records::{RecordId, RecordType};
use crate::model::services::{Event, Selector};
use crate::model::time::{Hlc, WallTime};

/// A read of one partition. Every kind returns a [`LogPage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogRequest {
    /// Reads the log entries that a position does not cover, in log order.
    Read(VersionVector, LogFilter),
    /// Finds the longest prefix of the log that a position covers.
    Rewind(VersionVector),
    /// Finds the longest prefix of the log whose changes all precede a timestamp.
    Seek(Hlc),
    /// Finds the position before the oldest log entry.
    Oldest,
    /// Reads the current values of the selected rows, starting at a storage key.
    Scan(Selector, Bytes),
    /// Like `Scan`, but includes the members of an expired collection until they are purged, because
    /// a TTL extension restores them without events. Requires feature level 3.
    Snapshot(Selector, Bytes),
}

/// Selects the output of a [`LogRequest::Read`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFilter {
    Commits,
    Events(Selector),
    /// The notifications for a sink, and the events of `namespaces`. Unlike the other filters, this
    /// filter continues after a gap.
    Sink {
        name: SinkName,
        namespaces: Vec<Namespace>,
        /// Skips the changes of all other regions.
        origin: Option<RegionId>,
    },
}

impl LogFilter {
    /// Returns whether the changes to a record are converted to events.
    #[must_use]
    pub fn selects(&self, record: &RecordId) -> bool {
        match self {
            Self::Commits => false,
            Self::Events(selector) => selector.matches(record),
            Self::Sink { namespaces, .. } => namespaces.iter().any(|name| name.covers(&record.namespace)),
        }
    }
}

/// The result of a [`LogRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogPage {
    /// The position after this page.
    pub position: VersionVector,
    /// Whether the page reaches the end of the log.
    pub is_last: bool,
    /// Whether the log is missing changes that the request needs.
    pub has_gap: bool,
    /// Whether the page passed any change other than a stored consumer position. Consumers store
    /// their position only in that case, so that an idle cluster stops writing.
    pub has_activity: bool,
    /// Time at which anti-entropy last replaced rows of the partition.
    pub repaired_at: WallTime,
    pub commits: Vec<Bytes>,
    pub events: Vec<Event>,
    /// Each notification with its index in the commit, and the write that caused it.
    pub notifications: Vec<(usize, Notification, Event)>,
    /// The storage key at which a scan continues.
    pub next_key: Option<Bytes>,
}

impl LogPage {
    /// Removes the notifications whose changes were redacted, and returns their namespaces. Only the
    /// sink knows whether it has already delivered them.
    pub fn take_redacted_notifications(&mut self) -> Vec<Namespace> {
        let mut namespaces = Vec::new();
        self.notifications.retain(|(_, _, event)| {
            // Notifications announce objects, whereas a placeholder is a register.
            let is_redacted = event.row.record.record_type == RecordType::Register;
            if is_redacted {
                namespaces.push(event.row.record.namespace.clone());
            }
            !is_redacted
        });
        namespaces
    }
}

/// The end of a partition's log, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    pub vector: VersionVector,
    /// The vector covers every change, from any region, up to this timestamp.
    pub resolved: Hlc,
    /// The highest timestamp of an applied change.
    pub latest: Hlc,
}
