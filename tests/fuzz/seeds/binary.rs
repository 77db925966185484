//! Seeds for the binary targets, except [messages](super::messages).

use std::sync::Arc;
use std::time::SystemTime;

use atoll_core::format::access_key::{self, SignedKey};
use atoll_core::format::bootstrap::encode_bootstrap;
use atoll_core::format::group::encode_entry;
use atoll_core::format::idempotency;
use atoll_core::format::keys::digest::{DigestKey, encode_sum};
use atoll_core::format::keys::log::{LogKey, LogSeqKey, encode_log_index};
use atoll_core::format::keys::staging::{ChunkKey, Staged};
use atoll_core::format::keys::{ConflictLogKey, NameKey, ReferenceKey, Referrer, RowKey, UsageKey, meta};
use atoll_core::format::namespace::{self, StoredHome, StoredSetting};
use atoll_core::format::snapshot::{
    self, Chain, ChunkContent, Section, SnapshotChunk, SnapshotEnd, SnapshotId,
};
use atoll_core::format::values::{self, ConflictLogEntry};
use atoll_core::model::causality::Lineage;
use atoll_core::model::consensus::{BootstrapRecord, BootstrapState, MemberId};
use atoll_core::model::ids::{Incarnation, LogIndex, PartitionCount, PartitionId};
use atoll_core::model::objects::StorageClass;
use atoll_core::model::objects::object::{ChunkId, ObjectValue, null_version};
use atoll_core::model::partitions::partition::{PartitionState, Unlogged};
use atoll_core::model::partitions::{DigestSum, Entry, LeafId, ResyncStep};
use atoll_core::model::records::RecordType;
use atoll_core::model::records::idempotency::{
    Fingerprint, IdempotencyKey, IdempotencyRecord, IdempotencyScope,
};
use atoll_core::model::records::rows::{ListedVersion, LossReason, ObjectSummary, Summary};
use atoll_core::model::replication::LogTruncation;
use atoll_core::model::request::{Applied, WriteEffect};
use atoll_core::model::security::policy::Policy;
use atoll_core::model::security::{AccessKeyRecord, Grant, KeySecret, RateLimit, Role, SealedSecret};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_net::certificates::{CertificateAuthority, Validity, create_ca};
use atoll_storage::Identity;
use bytes::{Bytes, BytesMut};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::text::POLICIES;
use super::{Seed, rejected, valid, values as samples};
use crate::entry_points;

pub(super) fn member(node: &str) -> MemberId {
    MemberId {
        node: node.parse().unwrap(),
        incarnation: Incarnation(1_790_000_000),
    }
}

pub(super) fn bootstrap_record() -> BootstrapRecord {
    BootstrapRecord {
        replica: Incarnation(1_790_000_007),
        members: ["us-east-1", "us-east-2", "us-east-3"].map(member).into(),
    }
}

/// Returns an encoded access key record with a dummy signature.
fn access_key_record(is_revoked: bool) -> Vec<u8> {
    let mut key = AccessKeyRecord {
        name: "web".to_owned(),
        grant: Grant {
            chosen_id: None,
            role: Role::Writer,
            tenant: Some("acme".parse().unwrap()),
            namespaces: Some(
                ["acme/bank", "acme/shop"]
                    .map(|name| name.parse().unwrap())
                    .into(),
            ),
            policies: vec![Policy::for_key(POLICIES[0]).unwrap()],
        },
        limit: RateLimit::new(500, 1000),
        is_limit_locked: true,
        is_revoked: false,
        revision: 70_000,
        secrets: vec![KeySecret {
            until: Some(WallTime::from_micros(1_790_000_000_000_000)),
            sealed: SealedSecret {
                version: 1,
                nonce: [7; 12],
                bytes: vec![8; 59],
            },
        }],
    };
    if is_revoked {
        key.revoke();
    }
    SignedKey {
        version: 1,
        proof: [9; 32],
        key: access_key::encode(&key).into(),
    }
    .encode()
}

/// Returns seeds for every type of stored value.
pub(super) fn stored() -> Vec<Seed> {
    let all = samples::deltas();
    let each = all.iter().map(|delta| vec![delta.clone()]).chain([all.clone()]);
    let mut seeds = valid(
        "commit",
        each.map(|deltas| values::encode_commit(&samples::commit(deltas))),
    );
    seeds.extend(rejected(
        "commit",
        [values::encode_commit(&samples::commit(Vec::new()))],
    ));
    for (target, rows) in [
        (
            "register-row",
            vec![samples::register_row(), samples::siblings_row()],
        ),
        ("counter-row", vec![samples::counter_row()]),
        ("member-row", vec![samples::member_row()]),
        ("field-row", vec![samples::field_row()]),
        ("bounded-row", vec![samples::bounded_row()]),
        ("flag-row", vec![samples::flag_row()]),
        ("object-row", vec![samples::object_row(), samples::tags_row()]),
        ("upload-row", vec![samples::upload_row()]),
    ] {
        seeds.extend(valid(target, rows.iter().map(values::encode_row)));
    }
    let register = Summary::Register(vec![ListedVersion {
        size_bytes: 5,
        content_type: "text/plain".to_owned(),
        version: samples::version(),
        expires_at: Some(WallTime::from_micros(1_790_000_000_000_000)),
    }]);
    let object = Summary::Object(ObjectSummary {
        id: null_version(),
        version: samples::version(),
        is_delete_marker: false,
        size: 70_000,
        etag: "5d41402abc4b2a76b9719d911017c592-2".to_owned(),
        storage: StorageClass::Glacier.into(),
    });
    let summaries = [
        register,
        object,
        Summary::Parts { count: 0 },
        Summary::Parts { count: 70_000 },
    ];
    seeds.extend(valid("summary", summaries.iter().map(values::encode_summary)));
    let lost = [
        ObjectValue::Version(samples::object(samples::chunks())),
        ObjectValue::Tags(samples::tags()),
    ];
    seeds.extend(valid("lost-object", lost.iter().map(values::encode_lost_object)));
    let state = PartitionState {
        partition: PartitionId(3),
        applied_index: LogIndex(900),
        first_index: LogIndex(7),
        vector: samples::vector(),
        last_hlc: Hlc(0x6b01_7016_d902_aba0),
        timestamps: [("us-east".parse().unwrap(), Hlc(0x6b01_7016_d902_aba0))].into(),
        log_bytes: 70_000,
        losing_versions_written: 3,
        lost_incarnation: None,
        lineage: Lineage::default(),
        releases: std::sync::Arc::default(),
        tombstones: atoll_core::model::records::rows::TombstoneTally { count: 1, bytes: 70 },
        unlogged: Unlogged::default(),
        search_indexes: Default::default(),
    };
    seeds.extend(valid("partition-state", [values::encode_partition_state(&state)]));
    let success = |tag: Option<&str>| IdempotencyRecord {
        fingerprint: Fingerprint::from_parts(&[b"PUT"]),
        at: WallTime::from_micros(1_790_000_000_000_000),
        outcome: Ok(vec![Applied {
            version: Some(samples::version()),
            tag: tag.map(str::to_owned),
            effect: WriteEffect::Counter { value: 7 },
        }]),
    };
    let outcomes = [success(None), success(Some("us-east@1790000000:12"))];
    seeds.extend(valid(
        "remembered-outcome",
        outcomes.iter().map(idempotency::encode_record),
    ));
    let scope = |key: &str| IdempotencyScope {
        namespace: "shop".parse().unwrap(),
        key: IdempotencyKey::new(key).unwrap(),
    };
    let entry = Entry {
        at: WallTime::from_micros(1_790_000_000_000_000),
        commits: vec![samples::commit(samples::deltas()).into()],
        decided: vec![(scope("new"), success(None))],
        truncation: Some(LogTruncation {
            from: LogIndex(2),
            first_index: LogIndex(7),
            size_bytes: 4096,
            first_removed: samples::vector(),
            last_removed: samples::vector(),
            through: Hlc::ZERO,
        }),
        aged: vec![(WallTime::from_micros(1), scope("aged"))],
        lost_incarnation: None,
        resync_step: Some(ResyncStep::Stage {
            number: 1,
            chunk: Bytes::from_static(b"chunk"),
        }),
        ..Entry::default()
    };
    seeds.extend(valid("entry", [encode_entry(&entry)]));
    let without_changes = Entry {
        commits: vec![samples::commit(Vec::new()).into()],
        ..Entry::default()
    };
    seeds.extend(rejected("entry", [encode_entry(&without_changes)]));
    let lost = |record_type: RecordType, reason| ConflictLogEntry {
        content_type: (record_type == RecordType::Register).then(|| "text/plain".to_owned()),
        record: samples::record(record_type),
        field: samples::row_id(record_type).sub_key,
        winner: samples::version(),
        losing_version: samples::version(),
        value: Some(Bytes::from_static(b"lost")),
        reason,
    };
    let entries = [
        lost(RecordType::Register, LossReason::ConcurrentWrite),
        lost(RecordType::Map, LossReason::ConcurrentField),
    ];
    seeds.extend(valid(
        "ledger-entry",
        entries.iter().map(values::encode_conflict_log_entry),
    ));
    seeds.extend(valid(
        "namespace-configuration",
        [
            StoredSetting::Home(StoredHome {
                home_region: Some("us-east".parse().unwrap()),
                mode: None,
                takeover: None,
            }),
            StoredSetting::ConflictPolicy {
                conflict_policy: "siblings".to_owned(),
            },
            StoredSetting::QuotaBytes {
                quota_bytes: Some(1 << 40),
            },
            StoredSetting::Bucket {
                bucket: Some(Arc::new(samples::bucket())),
            },
            StoredSetting::Limit {
                limit: RateLimit::new(500, 1000),
            },
        ]
        .iter()
        .map(namespace::encode),
    ));
    seeds.extend(valid(
        "access-key",
        [access_key_record(false), access_key_record(true)],
    ));
    let identity = Identity {
        format_version: 10,
        feature_level: None,
        cluster: "demo".parse().unwrap(),
        region: "us-east".parse().unwrap(),
        node: "us-east-1".parse().unwrap(),
        partitions: PartitionCount::new(64).unwrap(),
        incarnation: Incarnation(1_790_000_000),
    };
    let bootstrap = [
        BootstrapState::NoRecord(Some(member("us-east-1"))),
        BootstrapState::Complete(bootstrap_record()),
    ];
    seeds.extend(valid("bootstrap", bootstrap.iter().map(encode_bootstrap)));
    seeds.extend(valid("identity", [entry_points::identity_bytes(&identity)]));
    seeds.extend(rejected(
        "identity",
        [br#"{"format_version":109,"new":[]}"#.to_vec()],
    ));
    seeds
}

/// Returns seeds for snapshot chunks and the record stream that they contain.
pub(super) fn snapshots() -> Vec<Seed> {
    let partition = PartitionId(3);
    let snapshot = SnapshotId(0x6b01_7016_d902_aba0);
    let mut stream = BytesMut::new();
    for section in Section::ALL {
        snapshot::push_record(&mut stream, section, b"key", b"value");
    }
    let chunk = |number, content: ChunkContent| {
        let chain = Chain::start(partition, snapshot).after(number, &content);
        snapshot::encode_chunk(&SnapshotChunk {
            snapshot,
            partition,
            number,
            content,
            chain,
        })
    };
    let records = |bytes: &[u8]| ChunkContent::Records(Bytes::copy_from_slice(bytes));
    let end = ChunkContent::End(SnapshotEnd::new(9, DigestSum(7)));
    let mut seeds = valid("snapshot-chunk", [chunk(0, records(&stream)), chunk(70_000, end)]);
    seeds.extend(rejected("snapshot-chunk", [chunk(0, records(b""))]));
    seeds.extend(valid("snapshot-records", [stream.to_vec()]));
    let truncated = stream[..stream.len() - 1].to_vec();
    let unknown = [&[u8::MAX], &stream[1..]].concat();
    seeds.extend(rejected("snapshot-records", [truncated, unknown]));
    seeds
}

/// Returns seeds for the keys of every column family.
pub(super) fn keys() -> Vec<Seed> {
    let partition = PartitionId(258);
    let mut all: Vec<_> = RecordType::ALL
        .map(|kind| RowKey::encode(partition, &samples::row_id(kind)))
        .into();
    all.extend([
        NameKey::encode(&samples::record(RecordType::Map)),
        NameKey::encode(&samples::system_record()),
        LogKey {
            partition,
            index: LogIndex(900),
        }
        .encode(),
        LogSeqKey {
            partition,
            origin: samples::replica("us-east", 7),
            first_seq: 900,
        }
        .encode(),
        ConflictLogKey {
            lost_at: WallTime::from_micros(1_790_000_000_000_000),
            partition,
            number: 3,
        }
        .encode(),
        DigestKey {
            partition,
            leaf: LeafId(1023),
        }
        .encode(),
        ChunkKey {
            partition,
            staged: Staged::Rows,
            number: 70_000,
        }
        .encode(),
        ReferenceKey {
            chunk: ChunkId::in_default_scope(b"chunk"),
            referrer: Referrer::Manifest(ChunkId::in_default_scope(b"manifest")),
        }
        .encode(),
        ReferenceKey {
            chunk: ChunkId::in_default_scope(b"chunk"),
            referrer: Referrer::Unreferenced,
        }
        .encode(),
        UsageKey::encode(partition, &"shop".parse().unwrap()),
        meta::paused_link(&"eu-west".parse().unwrap()),
        encode_sum(DigestSum(7)).to_vec(),
    ]);
    let mut seeds = valid("key", all);
    seeds.extend(valid("log-index", [encode_log_index(LogIndex(900), &[])]));
    seeds.extend(rejected("log-index", [vec![0; 7]]));
    seeds
}

/// Builds a physical record of the RocksDB write-ahead log.
fn record(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut covered = vec![kind];
    if matches!(kind, 5..=8) {
        covered.extend_from_slice(&7_u32.to_le_bytes());
    }
    covered.extend_from_slice(payload);
    let mut record = atoll_storage::wal_tail::masked_checksum(&covered)
        .to_le_bytes()
        .to_vec();
    record.extend_from_slice(&u16::try_from(payload.len()).unwrap().to_le_bytes());
    record.extend_from_slice(&covered);
    record
}

/// Returns intact, torn and corrupt write-ahead logs, and torn-tail markers.
pub(super) fn logs() -> Vec<Seed> {
    let intact = [record(1, b"one"), record(5, b"recyclable"), record(9, b"note")].concat();
    let fragmented = [record(2, b"first"), record(3, b"middle"), record(4, b"last")].concat();
    let preallocated = [intact.clone(), vec![0; 100]].concat();
    let torn = fragmented[..fragmented.len() - 3].to_vec();
    let mut corrupt_length = [record(1, b"one"), intact.clone()].concat();
    corrupt_length[5] = 0x70;
    let mut seeds = valid("write-ahead-log", [intact, fragmented, preallocated]);
    seeds.extend(rejected("write-ahead-log", [torn, corrupt_length]));
    seeds.extend(valid("torn-tail-mark", [b"17\n/data/db/000012.log\n".to_vec()]));
    seeds.extend(rejected("torn-tail-mark", [b"17".to_vec(), b"\xff\n".to_vec()]));
    seeds
}

/// Returns a CA certificate and a node certificate.
pub(super) fn certificates() -> Vec<Seed> {
    let validity = Validity::days(SystemTime::now(), 365).unwrap();
    let pair = create_ca("demo".parse().unwrap(), validity).unwrap();
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let certificate = der(&pair.certificate);
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
    let ca = CertificateAuthority::new("ca.pem", &certificate, &key).unwrap();
    let node = ca
        .issue("us-east".parse().unwrap(), "us-east-1".parse().unwrap(), validity)
        .unwrap();
    valid(
        "certificate",
        [certificate.to_vec(), der(&node.certificate).to_vec()],
    )
}
