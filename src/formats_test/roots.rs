//! The types that are stored or sent. Nested types need no entry.

use super::sampler::Sampler;
use crate::{
    api, auth, backup, catalog, cli, coordinator, health, model, objects, sinks, storage, supervision, wire,
};

/// Serializable types that are never encoded with the binary codec and are not sampled.
pub(super) const TEXT_FORMATS: &[&str] = &[
    // Defined by the OpenID Connect specification.
    "atoll::auth::oidc::discovery::Metadata",
    // Bodies of the HTTP API.
    "atoll::health::durability::DataDurability",
    "atoll::health::durability::DurabilityReport",
    "atoll::health::problems::HealthProblem",
    "atoll::model::durability::findings::DurabilityState",
    // Flattened or untagged JSON, pinned by `samples.rs` or by the tests of its module.
    "atoll::auth::audit::line::AuditLine",
    "atoll::node::encryption::DataKeyFile",
    "atoll::node::encryption::root_key::WrappedKey",
    "atoll::wire::namespace::StoredHome",
    "atoll::wire::namespace::StoredSetting",
];

pub(super) fn sample() -> Sampler {
    let mut sampler = Sampler::default();
    sampler.add::<api::s3::access_log::configuration::AccessLogConfig>();
    sampler.add::<api::v1::auth::code_flow::Approved>();
    sampler.add::<auth::audit::AuditCall>();
    sampler.add::<auth::oidc::Refresh>();
    sampler.add::<auth::revocation::SignedRevocations>();
    sampler.add::<auth::session::SessionOrigin>();
    sampler.add::<auth::session::Session>();
    sampler.add::<auth::temporary::TemporaryKey>();
    sampler.add::<backup::BackupJobRecord>();
    sampler.add::<backup::batch::Blob>();
    sampler.add::<backup::manifest::Reference>();
    sampler.add::<backup::manifest::Root>();
    sampler.add::<catalog::dns_drains::DnsDrain>();
    sampler.add::<catalog::retention_caps::RetentionCap>();
    sampler.add::<catalog::tenant_names::TenantName>();
    sampler.add::<cli::recovery_secrets::RecoverySecrets>();
    sampler.add::<coordinator::departure_survey::UnshippedRange>();
    sampler.add::<coordinator::elections::ArbiterCandidate>();
    sampler.add::<coordinator::elections::BucketNameReservation>();
    sampler.add::<coordinator::proxied::member::BucketAccess>();
    sampler.add::<coordinator::proxied::record::DependencyUpdate>();
    sampler.add::<coordinator::response::Response>();
    sampler.add::<coordinator::rollback_survey::RollbackReport>();
    sampler.add::<health::status::StatusView>();
    sampler.add::<model::footprint::Footprint>();
    sampler.add::<model::access::AccessKeyRecord>();
    sampler.add::<model::bandwidth::LinkUsage>();
    sampler.add::<model::access::SealedSecret>();
    sampler.add::<model::backup_state::BackupState>();
    sampler.add::<model::binding::BindingState>();
    sampler.add::<model::bucket::Bucket>();
    sampler.add::<model::change::Commit>();
    sampler.add::<model::change::CommitTrailer>();
    sampler.add::<model::consensus::bootstrap::BootstrapState>();
    sampler.add::<model::entry::Entry>();
    sampler.add::<model::erasure::ErasureId>();
    sampler.add::<model::erasure::ErasurePart>();
    sampler.add::<model::exposure::ExposureReport>();
    sampler.add::<model::feed::Resolution>();
    sampler.add::<model::idempotency::IdempotencyRecord>();
    sampler.add::<model::lineage::Lineage>();
    sampler.add::<model::notification::NotificationRule>();
    sampler.add::<model::object::ObjectValue>();
    sampler.add::<model::ownership::TargetOwner>();
    sampler.add::<model::ownership::Site>();
    sampler.add::<model::pack::CatalogTotals>();
    sampler.add::<model::pack::PackContents>();
    sampler.add::<model::pack::Extent>();
    sampler.add::<model::pack::Pack>();
    sampler.add::<model::pack::PackDescription>();
    sampler.add::<model::pack::ShardState>();
    sampler.add::<model::partition::PartitionState>();
    sampler.add::<model::pauses::LinkPause>();
    sampler.add::<model::paxos::Acceptor>();
    sampler.add::<model::paxos::Vote>();
    sampler.add::<model::policy::Acl>();
    sampler.add::<model::quarantine::Evidence>();
    sampler.add::<model::quarantine::HeldChunk>();
    sampler.add::<model::quarantine::HeldPack>();
    sampler.add::<model::quarantine::QuarantineReport>();
    sampler.add::<model::quarantine::ChunkRelease>();
    sampler.add::<model::quarantine::UnknownKind>();
    sampler.add::<model::region_list::RegionList>();
    sampler.add::<model::frontier::Frontier>();
    sampler.add::<model::releases::Releases>();
    sampler.add::<model::request::Applied>();
    sampler.add::<model::request::BatchRejection>();
    sampler.add::<model::results::DigestView>();
    sampler.add::<model::rows::Row>();
    sampler.add::<model::rows::Summary>();
    sampler.add::<model::storage_report::Reclaimable>();
    sampler.add::<model::storage_report::StorageReport>();
    sampler.add::<model::usage::Usage>();
    sampler.add::<model::witnesses::Witnesses>();
    sampler.add::<objects::ScanPosition>();
    sampler.add::<sinks::DeadLetterRecord>();
    sampler.add::<storage::Identity>();
    sampler.add::<storage::disks::marker::DiskRegistry>();
    sampler.add::<storage::pack_catalog::IndexEntry>();
    sampler.add::<supervision::ActivityStatus>();
    sampler.add::<wire::access_key::SignedKey>();
    sampler.add::<wire::chunks::ChunkLocation>();
    sampler.add::<wire::chunks::SegmentUsage>();
    sampler.add::<wire::consumer::ConsumerRecord>();
    sampler.add::<wire::consumer::FeedUser>();
    sampler.add::<wire::consumer::SinkProgress>();
    sampler.add::<wire::durability::HeldPartitions>();
    sampler.add::<wire::durability::NodeDurabilityReport>();
    sampler.add::<wire::erasure::StoredPart>();
    sampler.add::<wire::fenced::FencedMembers>();
    sampler.add::<wire::group::BatchHeader>();
    sampler.add::<wire::group::GroupRequest>();
    sampler.add::<wire::group::GroupResponse>();
    sampler.add::<wire::log_requests::LogEnd>();
    sampler.add::<wire::log_requests::LogPage>();
    sampler.add::<wire::messages::Commits>();
    sampler.add::<wire::messages::Message>();
    sampler.add::<wire::namespace::StoredTakeover>();
    sampler.add::<wire::packs::ReleaseSurvey>();
    sampler.add::<wire::packs::ReferenceSurvey>();
    sampler.add::<wire::raft::StoredApplied>();
    sampler.add::<wire::raft::StoredDrop>();
    sampler.add::<wire::raft::StoredEntry>();
    sampler.add::<wire::raft::StoredVote>();
    sampler.add::<wire::relay::ProxiedRequest>();
    sampler.add::<wire::relay::ProxyFrame>();
    sampler.add::<wire::relay::RelayOutcome>();
    sampler.add::<wire::relay::RelayedRequest>();
    sampler.add::<wire::relay::RelayedResponse>();
    sampler.add::<wire::requests::PeerRequest>();
    sampler.add::<wire::snapshot::SnapshotChunk>();
    sampler.add::<wire::snapshot::PendingRowMerge>();
    sampler.add::<wire::snapshot::StoredProgress>();
    sampler.add::<wire::values::CommitHeader>();
    sampler.add::<wire::values::ConflictLogEntry>();
    sampler
}
