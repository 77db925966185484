//! Requests between nodes on behalf of clients and operators, and the encoding of their responses.
//! They are carried in a [`Message::StreamRequest`](crate::format::messages::Message::StreamRequest),
//! except for short writes within a region, which use group requests.
//!
//! A decoded request is executed like a client request, so decoding repeats all validation of the
//! HTTP layer except JSON syntax checks. The receiver determines the request's origin itself and
//! does not trust the claimed origin.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::format::durability::DurabilityRequest;
use crate::format::log_requests::LogRequest;
use crate::format::packs::PackRequest;
use crate::model::causality::{Consistency, Dot, Frontier, SessionToken};
use crate::model::cluster::placement::PlacementName;
use crate::model::cluster::{Epoch, Proposal};
use crate::model::ids::{Key, Namespace, PartitionId, RegionId};
use crate::model::limits;
use crate::model::namespaces::NamespaceChange;
use crate::model::objects::ChunkScope;
use crate::model::objects::import::{ImportChange, is_importable};
use crate::model::objects::object::{ChunkId, ObjectVersion, pair_bytes};
use crate::model::partitions::{PartitionSet, are_colocated};
use crate::model::records::change::Content;
use crate::model::records::rows::{Collection, Number};
use crate::model::records::{RowId, Version};
use crate::model::request::{
    Action, Operation, PageRequest, Precondition, Query, Request, Transaction, WriteRequest,
};
use crate::model::request::{RowName, Selection};

const REQUEST_FORMAT: u8 = 1;
const RESPONSE_FORMAT: u8 = 1;
/// Variant index of [`PeerRequest::Chunks`].
const CHUNKS_TAG: u8 = 3;
/// Variant index of [`ChunkRequest::Put`].
const PUT_TAG: u8 = 2;
const REQUEST: &str = "a peer request";

/// A request from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Executes a forwarded client request.
    Execute(Box<Request>),
    /// Returns the status of the node and its links.
    Status,
    /// Returns the digest of the receiver's region.
    Digest,
    /// Reads, stores or checks object chunks.
    Chunks(ChunkRequest),
    /// Waits until the receiver enforces all namespace settings up to the change identified by the
    /// token `change`.
    ConfirmSettings {
        /// A session token that covers the settings change in the system partition.
        change: SessionToken,
        /// How long the receiver may wait for the settings to take effect.
        timeout: Duration,
    },
    /// Queries a node on behalf of a region's departure.
    Departure(DepartureRequest),
    /// Requests the vote of the receiver's region in a decision among regions.
    Vote { subject: String, proposal: Proposal },
    /// Reads a partition for a log consumer. Used only within a region.
    Log(PartitionId, Box<LogRequest>),
    /// Returns the end of the log of each partition that the node leads.
    LogEnds,
    /// Executes an encoded [`RelayedRequest`](crate::format::relay::RelayedRequest), which is
    /// encrypted if the sender has `auth.key`.
    Relay(Bytes),
    /// Reads or changes settings, or reads usage, in the receiver's engine for a placement.
    ExecuteIn(PlacementName, Box<Request>),
    /// Accesses shards or the pack catalog. Used only within a region.
    Packs(Box<PackRequest>),
    /// Returns the node's evidence of a disk rollback. The receiver must support feature level 3.
    Rollback,
    /// Surveys the copies that the receiver holds. Used only within a region.
    Durability(DurabilityRequest),
    /// Serves a release barrier. Used only within a region, at feature level 3.
    Barrier(Box<BarrierRequest>),
    /// Like [`Self::Execute`], but the response is followed by the read's footprint. Used at feature
    /// level 3.
    Read(Box<Request>),
    /// Returns the exposure of the node, or of its region if the sender is in another region. Used at
    /// feature level 3.
    Exposure,
    /// Returns whether an object version is known to exist in two regions. Used at feature level 3.
    IsReplicated(Box<RowId>, Version),
    /// Makes the receiver fetch the chunks of a `global_quorum` write from the sender's region, and
    /// waits until they are stored and referenced. Used at feature level 3.
    Replicate(Vec<ChunkId>),
    /// Returns the node's recent traffic on each capped link. Used at feature level 3.
    LinkUsage,
    /// Announces that the sender has lost chunks of these partitions. Used at feature level 3.
    ChunksLost(Vec<PartitionId>),
    /// Like [`Self::ConfirmSettings`], but returns whether the change is durably applied on the node,
    /// or on every node of its region if the sender is in another region. Used at feature level 3.
    ConfirmDurably(SessionToken, Duration),
    /// Exchanges the shared configuration, in JSON. Sent only in clusters that grow by invites, whose
    /// nodes all support feature level 3.
    SharedConfig(Bytes),
    /// Executes an encoded task for a backup's writer. Used only within a region, at feature level 3.
    Backup(Bytes),
}

/// A request to the leader of some partitions. The response is a `Result` with a [`Frontier`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BarrierRequest {
    /// Returns the changes that any node of the region has acknowledged or returned to a reader.
    Capture(PartitionSet),
    /// Waits briefly for changes that the given region has, and returns the missing changes.
    Wait(Frontier, RegionId),
    /// Returns the changes that the region has not applied, without waiting for other regions.
    Missing(Frontier),
    /// Returns the frontiers of all releases that the region has applied in the partitions.
    Releases(PartitionSet),
}

/// A query that supports a decommission, an eviction or a readmission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DepartureRequest {
    /// Returns the version vectors of the receiver's region, once its nodes have adopted this epoch
    /// of the region list and their earlier writes have finished.
    Vectors(Epoch),
    /// Checks that the node has adopted this epoch of the region list.
    Epoch(Epoch),
    /// Returns the reason why the departure of this region has not finished.
    Obstacle(RegionId),
    /// Lists the stored chunks that follow the cursor. Used only within a region.
    Chunks(Option<ChunkId>),
    /// Returns the next commits that the node's removed region never shipped. Used only within a
    /// region.
    Unshipped(PartitionId, Option<Dot>),
    /// Checks that the other voters have the node's chunks that follow the cursor, once the node has
    /// adopted this epoch. Used only within a region, and requires feature level 3.
    CheckChunks(Epoch, Option<ChunkId>),
}

/// A request concerning the chunks stored on the receiving node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkRequest {
    /// Fetches the listed chunks in order, returning as many as fit in one response.
    Get(Vec<ChunkId>),
    /// Reports which of the chunks the node stores.
    Has(Vec<ChunkId>),
    /// Stores a chunk. Used only within a region.
    Put(ChunkScope, Bytes),
    /// Reports which of the chunks are needed by the node's rows but missing from its disk.
    Missing(Vec<ChunkId>),
    /// Reports which of the listed chunks are in use on the node by a row, a reader or an
    /// unfinished write.
    InUse(Vec<ChunkId>),
    /// Reports which of the listed chunks the node's rows reference.
    Referenced(Vec<ChunkId>),
    /// Like [`Self::Get`], but returns each chunk's length and its bytes, which are compressed if they
    /// are shorter. Used between regions, at feature level 3.
    Pull(Vec<ChunkId>),
    /// Like [`Self::Pull`], but a client is waiting. A leader or hub that is missing the chunk fetches
    /// it first.
    Read(Vec<ChunkId>),
    /// Like [`Self::Has`], but includes the chunks that the node is downloading or has queued for
    /// download. Requires feature level 3.
    Expects(Vec<ChunkId>),
}

impl ChunkRequest {
    /// Decodes an encoded [`PeerRequest`] if it is a chunk request that is short enough to be a
    /// download. Costs almost nothing for other requests.
    #[must_use]
    pub fn peek(bytes: &[u8]) -> Option<Self> {
        let is_short = bytes.len() <= (limits::CHUNK_PAGE_MAX + 1) * ChunkId::BYTES;
        if !is_short || !bytes.starts_with(&[REQUEST_FORMAT, CHUNKS_TAG]) {
            return None;
        }
        match PeerRequest::decode(bytes) {
            Ok(PeerRequest::Chunks(request)) => Some(request),
            _ => None,
        }
    }
}

impl From<ChunkRequest> for PeerRequest {
    fn from(request: ChunkRequest) -> Self {
        Self::Chunks(request)
    }
}

impl From<DepartureRequest> for PeerRequest {
    fn from(request: DepartureRequest) -> Self {
        Self::Departure(request)
    }
}

impl From<DurabilityRequest> for PeerRequest {
    fn from(request: DurabilityRequest) -> Self {
        Self::Durability(request)
    }
}

impl From<PackRequest> for PeerRequest {
    fn from(request: PackRequest) -> Self {
        Self::Packs(Box::new(request))
    }
}

impl PeerRequest {
    /// Returns whether this is a forwarded write or a forwarded change of settings.
    #[must_use]
    pub fn is_change(&self) -> bool {
        matches!(self, Self::Execute(request) | Self::ExecuteIn(_, request) if !request.is_read())
    }

    /// Returns whether this request serves monitoring, configuration or the transfer of chunks.
    #[must_use]
    pub fn is_background(&self) -> bool {
        matches!(
            self,
            Self::Chunks(_)
                | Self::ChunksLost(_)
                | Self::Status
                | Self::Digest
                | Self::Exposure
                | Self::SharedConfig(_)
        )
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(REQUEST_FORMAT, self).into()
    }

    /// Like [`Self::decode`], but does not copy the data of a [`ChunkRequest::Put`].
    pub fn decode_shared(bytes: &Bytes) -> Result<Self, DecodeError> {
        if let [REQUEST_FORMAT, CHUNKS_TAG, PUT_TAG, rest @ ..] = &bytes[..]
            && let Ok(((scope, len), prefix)) = codec::decode_prefix::<(ChunkScope, usize)>(REQUEST, rest)
            && len == rest.len() - prefix
        {
            let request = ChunkRequest::Put(scope, bytes.slice(bytes.len() - len..));
            check_chunks(&request)?;
            return Ok(Self::Chunks(request));
        }
        Self::decode(bytes)
    }

    /// Decodes the output of [`Self::encode`] and validates it like a client's HTTP request.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let request: Self = codec::decode_versioned(REQUEST, REQUEST_FORMAT, bytes)?;
        match &request {
            Self::Execute(request) | Self::Read(request) => check_request(request)?,
            Self::ExecuteIn(_, request) => check_metadata_request(request)?,
            Self::Chunks(request) => check_chunks(request)?,
            Self::Vote { subject, proposal } => check_vote(subject, proposal)?,
            Self::Packs(request) if !request.is_valid() => reject("it exceeds a limit on packs")?,
            Self::Durability(DurabilityRequest::VerifyShard(id, len))
                if !PackRequest::ReadShard(*id, 0..*len).is_valid() =>
            {
                reject("it exceeds a limit on packs")?;
            }
            Self::Durability(
                DurabilityRequest::Referrers(chunks) | DurabilityRequest::QueueIncomplete(chunks),
            )
            | Self::Replicate(chunks)
                if chunks.len() > limits::CHUNK_PAGE_MAX =>
            {
                reject(format!("it lists {} chunks", chunks.len()))?;
            }
            Self::Packs(_)
            | Self::Durability(_)
            | Self::Log(..)
            | Self::LogEnds
            | Self::LinkUsage
            | Self::SharedConfig(_)
            | Self::ChunksLost(_)
            | Self::Backup(_)
            | Self::Barrier(_)
            | Self::Relay(_)
            | Self::Replicate(_)
            | Self::Rollback
            | Self::Exposure
            | Self::IsReplicated(..)
            | Self::Departure(_)
            | Self::Status
            | Self::Digest
            | Self::ConfirmDurably(..)
            | Self::ConfirmSettings { .. } => {}
        }
        Ok(request)
    }
}

/// Encodes a response to a peer request. The encoding has no type tag, because the request
/// determines the response type.
#[must_use]
pub fn encode_response<T: Serialize>(response: &T) -> Bytes {
    codec::encode_versioned(RESPONSE_FORMAT, response).into()
}

/// Decodes the output of [`encode_response`].
pub fn decode_response<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    codec::decode_versioned("a peer response", RESPONSE_FORMAT, bytes)
}

fn check_request(request: &Request) -> Result<(), DecodeError> {
    let values = request.context.as_ref().map_or(0, |context| context.values.len());
    if values > limits::POLICY_VALUES_MAX {
        return reject(format!("it has {values} policy context values"));
    }
    match &request.action {
        Action::Write(transaction) => check_transaction(&request.namespace, transaction),
        Action::Get(row) => check_read(row.record.record_type.has_parts() == row.sub_key.is_some()),
        Action::Read(query) => check_read(is_valid_query(query)),
        Action::Configure(change, _) => check_change(change),
    }
}

fn check_metadata_request(request: &Request) -> Result<(), DecodeError> {
    match &request.action {
        Action::Configure(..)
        | Action::Read(Query::Configuration(_) | Query::Namespaces(_) | Query::Summaries(_)) => {
            check_request(request)
        }
        _ => reject("it accesses the records of a placement"),
    }
}

fn check_chunks(request: &ChunkRequest) -> Result<(), DecodeError> {
    match request {
        ChunkRequest::Get(chunks)
        | ChunkRequest::Pull(chunks)
        | ChunkRequest::Read(chunks)
        | ChunkRequest::Has(chunks)
        | ChunkRequest::Expects(chunks)
        | ChunkRequest::Missing(chunks)
        | ChunkRequest::InUse(chunks)
        | ChunkRequest::Referenced(chunks)
            if chunks.len() > limits::CHUNK_PAGE_MAX =>
        {
            reject(format!("it lists {} chunks", chunks.len()))
        }
        ChunkRequest::Put(_, bytes) if bytes.len() > limits::CHUNK_BYTES_MAX => {
            reject(format!("it has a chunk of {} bytes", bytes.len()))
        }
        _ => Ok(()),
    }
}

fn check_vote(subject: &str, proposal: &Proposal) -> Result<(), DecodeError> {
    let value_bytes = proposal.value.as_ref().map_or(0, Bytes::len);
    if subject.len() > limits::AGREEMENT_SUBJECT_BYTES_MAX || value_bytes > limits::AGREEMENT_VALUE_BYTES_MAX
    {
        return reject("its proposal is too large");
    }
    match Key::new(subject) {
        Ok(_) => Ok(()),
        Err(_) => reject("its subject is not a valid key"),
    }
}

fn check_transaction(namespace: &Namespace, transaction: &Transaction) -> Result<(), DecodeError> {
    let writes = transaction.record_writes();
    // All limits in this module are inclusive.
    if !(1..=limits::OPERATIONS_PER_REQUEST_MAX).contains(&writes.len()) {
        return reject(format!("it has {} writes", writes.len()));
    }
    if writes.len() > 1 && transaction.moves_rights() {
        return reject("it moves rights in a batch");
    }
    let is_colocated = |write: &WriteRequest| {
        // System records share one partition regardless of their keys.
        let is_in_partition = namespace.is_system() || are_colocated(&writes[0].key, &write.key);
        is_in_partition && write.namespace == *namespace
    };
    if !transaction.writes.iter().all(is_colocated) {
        return reject("its writes span multiple namespaces or partitions");
    }
    if transaction.changes_max() > limits::OPERATIONS_PER_REQUEST_MAX {
        return reject(format!("it has {} changes", transaction.changes_max()));
    }
    if transaction.size_bytes() > limits::COMMIT_BYTES_MAX {
        return reject("it does not fit into a commit");
    }
    writes.iter().try_for_each(check_write)
}

fn check_write(write: &WriteRequest) -> Result<(), DecodeError> {
    let needs_tag = !matches!(
        write.precondition,
        Precondition::None | Precondition::RestoreRunning(_)
    );
    if needs_tag && !write.has_entity_tag() {
        return reject("it has a precondition on several members or fields");
    }
    match &write.operation {
        Operation::PutRegister { content, context } => {
            check_content(content)?;
            check_context(context.as_deref())
        }
        Operation::DeleteRegister { context } => check_context(context.as_deref()),
        Operation::UpdateMap { set, .. } => set.iter().try_for_each(|(_, value)| check_value(value)),
        Operation::UpdateFields(Collection::Map, update) => {
            update.set.iter().try_for_each(|(_, value)| check_value(value))
        }
        Operation::UpdateFields(Collection::SortedSet, update)
            if update.set.iter().all(|(_, score)| Number::parse(score).is_some()) =>
        {
            Ok(())
        }
        Operation::UpdateFields(..) => reject("it has an invalid score, or treats a set as a map"),
        Operation::Release(_) => reject("its release is not the last operation"),
        Operation::Sweep(_) | Operation::Erase { .. } => reject("it contains an internal operation"),
        Operation::PutObject { version, .. } | Operation::RestoreObject { version, .. } => {
            check_object(version)
        }
        Operation::Import { id, change, .. } => match &**change {
            _ if !is_importable(id) => reject("it imports a version with an invalid ID"),
            ImportChange::Put { version, .. } if !version.is_imported() => {
                reject("its version is not marked as imported")
            }
            ImportChange::Put { version, .. } => check_object(version),
            ImportChange::Refresh { tags, .. } if pair_bytes(tags) > limits::OBJECT_TEXT_BYTES_MAX => {
                reject("its tags are too long")
            }
            _ => Ok(()),
        },
        Operation::UpdateUpload { set, .. } => set.iter().try_for_each(|(_, part)| check_object(part)),
        Operation::TagObject { tags, .. } if pair_bytes(tags) > limits::OBJECT_TEXT_BYTES_MAX => {
            reject("its tags are too long")
        }
        Operation::SetObjectAcl { acl, .. } if acl.len() > limits::OBJECT_TEXT_BYTES_MAX => {
            reject("its access control list is too long")
        }
        _ => Ok(()),
    }
}

fn check_object(version: &ObjectVersion) -> Result<(), DecodeError> {
    version.validation_error().map_or(Ok(()), reject)
}

/// Checks the size of a causal context. An empty context is valid and lists no versions to replace.
/// Under last-writer-wins, the write still overrules older versions. Forced namespace changes rely
/// on this.
fn check_context(context: Option<&[Version]>) -> Result<(), DecodeError> {
    if context.is_some_and(|versions| versions.len() > limits::CONTEXT_VERSIONS_MAX) {
        return reject("its causal context has too many versions");
    }
    Ok(())
}

fn check_content(content: &Content) -> Result<(), DecodeError> {
    let content_type = content.content_type.as_bytes();
    let is_header = content_type
        .iter()
        .all(|byte| matches!(byte, b'\t' | b' '..=b'~'));
    if !is_header || !(1..=limits::CONTENT_TYPE_BYTES_MAX).contains(&content_type.len()) {
        return reject("its content type is not valid");
    }
    check_value(&content.payload)
}

fn check_value(value: &Bytes) -> Result<(), DecodeError> {
    if value.len() > limits::VALUE_BYTES_MAX {
        return reject(format!("it has a value of {} bytes", value.len()));
    }
    Ok(())
}

fn is_valid_query(query: &Query) -> bool {
    let is_valid_page = |page: &PageRequest| {
        let after = page.after.as_ref().map_or(0, String::len);
        (1..=limits::LISTING_MAX).contains(&page.limit) && after <= limits::KEY_BYTES_MAX
    };
    match query {
        Query::Parts(record, page) => record.record_type.has_parts() && is_valid_page(page),
        Query::Keys { prefix, page, .. } => prefix.len() <= limits::KEY_BYTES_MAX && is_valid_page(page),
        Query::Collection(record, selection) => {
            match (Collection::for_type(record.record_type), &**selection) {
                (Some(_), Selection::Names(range)) => range.is_bounded(),
                (Some(Collection::SortedSet), Selection::Scores(range)) => range.is_bounded(),
                (collection, selection) => collection.is_some() && *selection == Selection::Size,
            }
        }
        Query::Records(listing) => {
            let has_valid_rows = !listing.includes_rows || !listing.record_type.has_parts();
            listing.prefix.len() <= limits::KEY_BYTES_MAX && listing.range.is_bounded() && has_valid_rows
        }
        Query::Rows(_, rows) => {
            let is_valid = |row: &RowName| {
                !row.record_type.has_chunks() && row.record_type.has_parts() == row.part.is_some()
            };
            (1..=limits::RECORDS_PER_READ_MAX).contains(&rows.len()) && rows.iter().all(is_valid)
        }
        Query::Conflicts { limit, .. } => (1..=limits::CONFLICTS_MAX).contains(limit),
        Query::Objects(query) => query.is_bounded(),
        Query::Configuration(_)
        | Query::Namespaces(_)
        | Query::Summaries(_)
        | Query::Digests
        | Query::Barrier { .. } => true,
    }
}

fn check_read(is_valid: bool) -> Result<(), DecodeError> {
    if is_valid {
        return Ok(());
    }
    reject("it contains an invalid read")
}

/// Validates the default consistency level in a namespace change. The other fields are validated by
/// the region that applies the change.
fn check_change(change: &NamespaceChange) -> Result<(), DecodeError> {
    let level = change.default_consistency.as_deref();
    if level.is_some_and(|level| Consistency::parse(level).is_none()) {
        return reject("it sets an unknown default consistency level");
    }
    Ok(())
}

fn reject(detail: impl Into<String>) -> Result<(), DecodeError> {
    Err(DecodeError::new(REQUEST, detail))
}

#[cfg(test)]
#[path = "requests_test.rs"]
mod tests;
