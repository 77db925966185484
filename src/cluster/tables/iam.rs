//! Declares the `_iam` records whose value types are in the core crate.

use std::collections::BTreeSet;

use atoll_core::format::access_key;
use atoll_core::format::consumer::{self, ConsumerId, ConsumerRecord, FeedUser, SinkProgress};
use atoll_core::format::redaction::{self, StoredPart};
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::{Namespace, NodeId, RegionId, SinkName};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::security::{AccessKeyId, RevocationScope};
use atoll_core::model::services::{ErasureId, ErasurePart};
use atoll_core::model::time::WallTime;
use bytes::Bytes;

use crate::tables::{RecordCodec, SystemRecord, SystemTable};

/// The last published line of each node's audit log. An intact log must contain that line.
pub const AUDIT_HEADS: SystemTable<NodeId, String> =
    SystemTable::with_codec("audit:", NodeId::to_string, TEXT);

const TEXT: RecordCodec<String> = RecordCodec::binary(
    |text: &String| Bytes::from(text.clone()),
    |payload| Ok(String::from_utf8_lossy(payload).into_owned()),
);

/// The cursors of durable log consumers.
pub const CONSUMERS: SystemTable<ConsumerId, ConsumerRecord> =
    SystemTable::new(consumer::PREFIX, ConsumerId::to_string);

/// The time of a round of archiving after which a node needs another round. Each new value makes all
/// backups archive early (decision 0135). Requires feature level 3.
pub const ARCHIVE_REQUEST: SystemTable<(), WallTime> = SystemTable::singleton("archive-request");

/// The progress of each sink, by the region that is responsible for the deliveries.
pub const SINK_PROGRESS: SystemTable<(SinkName, RegionId), SinkProgress> =
    SystemTable::new(consumer::SINK_PROGRESS_PREFIX, |(sink, region)| {
        format!("{sink}/{region}")
    });

/// The time of the first change whose delivery ID includes its timestamp. Written at feature level 3.
pub const SINK_ID_CUTOVER: SystemTable<(), WallTime> = SystemTable::singleton("sink-id-cutover");

/// The tenants that have opened a feed.
pub const FEED_USERS: SystemTable<FeedUser, FeedUser> = SystemTable::new("feed-user:", |user: &FeedUser| {
    format!("{}/{}", user.tenant, user.generation.0)
});

/// The time until which change feeds count as being in use.
pub const FEED_LEASE: SystemTable<(), WallTime> = SystemTable::singleton("feed-lease");

/// The time until which unsealed cursors are accepted.
pub const UNSEALED_DEADLINE: SystemTable<(), WallTime> = SystemTable::singleton("unsealed-cursors");

/// The pending erasures. An ID selects the job. Scans also return each job's other parts.
pub const PENDING_ERASURES: SystemTable<ErasureId, StoredPart> =
    SystemTable::new(redaction::PENDING_PREFIX, ErasureId::to_string);

/// The receipts of completed erasures.
pub const ERASURE_RECEIPTS: SystemTable<ErasureId, StoredPart> =
    SystemTable::new(redaction::RECEIPT_PREFIX, ErasureId::to_string);

/// The unfinished backup jobs by ID, for layers that need only their existence.
pub const PENDING_BACKUP_JOBS: SystemTable<u64, Bytes> =
    SystemTable::with_codec("backup-job:pending:", |id| format!("{id:016x}"), RecordCodec::RAW);

/// The results of backup jobs by ID, for layers that need only their existence.
pub const FINISHED_BACKUP_JOBS: SystemTable<u64, Bytes> = SystemTable::with_codec(
    "backup-job:finished:",
    |id| format!("{id:016x}"),
    RecordCodec::RAW,
);

/// The obsolete copies of placements that a node has deleted. A key without a node covers all nodes
/// of the region. Requires feature level 3.
pub const DELETED_COPIES: SystemTable<(RegionId, Option<NodeId>), BTreeSet<CopyId>> =
    SystemTable::new("deleted-copies:", |(region, node)| match node {
        Some(node) => format!("{region}/{node}"),
        None => region.to_string(),
    });

/// Returns the record that stores one part of an erasure.
pub fn erasure_part_record(id: ErasureId, part: &ErasurePart) -> SystemRecord<StoredPart> {
    let record = RecordId::new(
        Namespace::iam(),
        RecordType::Register,
        redaction::key_of(id, part),
    );
    SystemRecord::new(record, RecordCodec::VERSIONED)
}

/// Returns the record of an access key. The value is signed with `auth.key`.
pub fn access_key_record(id: AccessKeyId) -> SystemRecord<Bytes> {
    SystemRecord::new(access_key::record_of(id), RecordCodec::RAW)
}

/// Returns the record of a list of revoked sessions. The value is signed with `auth.key`.
pub fn revocations_record(scope: RevocationScope) -> SystemRecord<Bytes> {
    SystemRecord::new(access_key::revocations_of(scope), RecordCodec::RAW)
}
