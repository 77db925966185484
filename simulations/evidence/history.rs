//! The history of client requests and responses.

use std::collections::BTreeMap;

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::{RecordId, Version};
use bytes::Bytes;

use super::Moment;

/// Identifies a client. Each client runs one operation at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u16);

/// An operation's index in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub u32);

/// Identifies an atomic batch. Its operations share the same start and end times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(pub u32);

/// Identifies the scope of the four session guarantees. Without tokens, a session is one client in
/// one region. With tokens, the session follows the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u32);

/// A write's precondition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    None,
    /// `If-None-Match: *`.
    Absent,
    /// `If-Match: *`.
    Present,
    /// `If-Match` with an entity tag from an earlier read.
    Tag(String),
}

/// The guarantee provided by the requested consistency level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guarantee {
    /// `eventual` in a multi-node region: reads the receiving node's possibly stale state.
    Node,
    /// Linearizable within one region.
    Region,
    /// `global_quorum`: writes are acknowledged by, and reads consult, a majority of regions.
    Majority,
    /// `strong`, or a write to a namespace that routes writes to its home region. The home region
    /// serves it and has everything acknowledged by previous home regions.
    Home,
}

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Writes a register. Values are unique within a history, except for some written with a causal
    /// context.
    Put {
        value: Bytes,
        condition: Condition,
        /// The versions to replace, from a response's `Atoll-Context`. `None` replaces all versions
        /// in the region.
        context: Option<String>,
    },
    /// Deletes a register.
    Delete { condition: Condition },
    /// Reads a register.
    Get,
    /// Adds to a counter.
    Add { delta: i64, condition: Condition },
    /// Resets the counter additions that the region has observed.
    Reset,
    /// Reads a counter.
    Count,
    /// Adds and removes members of a set, in one request.
    ChangeMembers {
        add: Vec<String>,
        remove: Vec<String>,
        /// Precondition on the single target member. Requests for several members are
        /// unconditional.
        condition: Condition,
    },
    /// Tests whether a member is in a set.
    Contains { member: String },
    /// Lists all members.
    Members,
    /// Sets and removes map fields in one request. Values are JSON text and unique within a
    /// history.
    ChangeFields {
        set: Vec<(String, String)>,
        remove: Vec<String>,
    },
    /// Lists all fields.
    Fields,
}

impl Action {
    /// Returns the action's precondition.
    pub fn condition(&self) -> &Condition {
        match self {
            Self::Put { condition, .. }
            | Self::Delete { condition }
            | Self::Add { condition, .. }
            | Self::ChangeMembers { condition, .. } => condition,
            _ => &Condition::None,
        }
    }

    /// Returns the target member if the action addresses exactly one set member.
    pub fn only_member(&self) -> Option<&str> {
        match self {
            Self::Contains { member } => Some(member),
            Self::ChangeMembers { add, remove, .. } => match (add.as_slice(), remove.as_slice()) {
                ([member], []) | ([], [member]) => Some(member),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns whether the action can modify data.
    pub fn is_write(&self) -> bool {
        !matches!(
            self,
            Self::Get | Self::Count | Self::Contains { .. } | Self::Members | Self::Fields
        )
    }
}

/// The data returned in a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observed {
    /// A write response with no data.
    Nothing,
    /// The register does not exist.
    Absent,
    /// A register's only visible value.
    Value(Bytes),
    /// A register's concurrent versions.
    Siblings(Vec<(Version, Bytes)>),
    /// A counter's value. For an addition, this is the value after it was applied.
    Total(i64),
    /// Whether a member is in the set.
    Member(bool),
    /// All members, in order.
    Members(Vec<String>),
    /// All fields, with values as JSON text.
    Fields(BTreeMap<String, String>),
}

/// A successful response: any 2xx status, or 404 for a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SuccessResponse {
    /// `Atoll-Staleness-Ms`.
    pub staleness_ms: Option<u64>,
    /// `Atoll-Version` of the value written or read.
    pub version: Option<Version>,
    /// `ETag`, with its quotes.
    pub tag: Option<String>,
    pub observed: Observed,
}

/// An operation's outcome as seen by its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done(SuccessResponse),
    /// The response guarantees that nothing was changed: a 4xx, or a 503 or 504 with a known
    /// outcome.
    Rejected {
        status: u16,
        code: String,
    },
    /// The operation may or may not take effect, now or later. Either no response arrived or the
    /// response reported an unknown outcome.
    Unknown {
        status: Option<u16>,
    },
}

/// A client operation on one record. Retries with the same idempotency key count as a single
/// operation, from the first request to the last response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    pub id: OperationId,
    pub client: ClientId,
    pub session: SessionId,
    /// The enclosing batch, if any.
    pub batch: Option<BatchId>,
    /// The region that served the operation: the receiving region, or the home region named in the
    /// response. If a request for the home region got no response, the client's last known home
    /// region.
    pub region: RegionId,
    pub guarantee: Guarantee,
    pub record: RecordId,
    pub action: Action,
    /// Time at which the request was sent.
    pub started: Moment,
    /// Time at which the response arrived, if it did.
    pub ended: Option<Moment>,
    pub outcome: Outcome,
}

impl Operation {
    /// Returns the response if the operation succeeded.
    pub fn response(&self) -> Option<&SuccessResponse> {
        match &self.outcome {
            Outcome::Done(response) => Some(response),
            Outcome::Rejected { .. } | Outcome::Unknown { .. } => None,
        }
    }

    /// Returns whether the operation may have taken effect.
    pub fn may_have_happened(&self) -> bool {
        !matches!(self.outcome, Outcome::Rejected { .. })
    }
}
