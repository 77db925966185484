//! The list of features that a swarm seed can enable.

use super::{Definition, faults, workloads};

/// Declares [`Feature`] and maps each variant to its definition.
macro_rules! features {
    ($($name:ident => $definition:expr,)*) => {
        /// A workload, an operator procedure or a kind of fault.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(clap::ValueEnum, strum::EnumIter, strum::IntoStaticStr)]
        #[strum(serialize_all = "kebab-case")]
        pub enum Feature {
            $($name,)*
        }

        impl Feature {
            pub fn definition(self) -> Definition {
                match self {
                    $(Self::$name => $definition,)*
                }
            }
        }
    };
}

features! {
    // Basic workloads.
    Records => workloads::basic::RECORDS,
    Objects => workloads::basic::OBJECTS,
    Collections => workloads::collections::COLLECTIONS,
    Scores => workloads::scores::SCORES,
    Merges => workloads::merges::MERGES,
    Search => workloads::search::SEARCH,

    // Transient faults.
    Crashes => faults::transient::CRASHES,
    Freezes => faults::transient::FREEZES,
    Partitions => faults::transient::PARTITIONS,
    StaleMetadata => faults::stale_metadata::STALE_METADATA,
    SlowLinks => faults::transient::SLOW_LINKS,
    DiskErrors => faults::transient::DISK_ERRORS,
    Panics => faults::transient::PANICS,

    // Durability and permanent losses.
    Durability => super::properties::honesty::DURABILITY,
    ErasureCoding => workloads::packing::ERASURE_CODING,
    ExplicitScheme => workloads::packing::EXPLICIT_SCHEME,
    ChangeCoding => super::operator::coding::CHANGE_CODING,
    ColdTier => workloads::packing::COLD_TIER,
    ShardedCatalog => workloads::packing::SHARDED_CATALOG,
    MassDeletes => workloads::packing::MASS_DELETES,
    BitRot => faults::bit_rot::BIT_ROT,
    LostStripe => super::drills::lost_data::LOST_STRIPE,
    LostColdObject => super::drills::lost_data::LOST_COLD_OBJECT,
    LostCatalog => super::drills::lost_data::LOST_CATALOG,
    LongOutage => super::drills::lost_data::LONG_OUTAGE,
    FullObjectDisk => super::drills::reports::FULL_OBJECT_DISK,
    ReclaimableSpace => super::drills::reports::RECLAIMABLE_SPACE,
    StuckWorker => super::drills::reports::STUCK_WORKER,
    LostManifest => super::drills::lost_data::LOST_MANIFEST,

    // Backups.
    Backups => super::backups::BACKUPS,
    PlacementBackups => super::backups::PLACEMENT_BACKUPS,
    BackupDamage => super::backups::BACKUP_DAMAGE,
    BackupDuringOutage => super::backups::BACKUP_DURING_OUTAGE,
    RestoreLostObjects => super::backups::RESTORE_LOST_OBJECTS,
    EraseBeforeBackup => super::backups::ERASE_BEFORE_BACKUP,
    FullRestore => super::backups::FULL_RESTORE,
    ExternalFaults => faults::external::EXTERNAL_FAULTS,

    // Node and region procedures.
    ResizeRegions => super::operator::nodes::membership::RESIZE_REGIONS,
    GrowRegions => super::operator::nodes::membership::GROW_REGIONS,
    DrainNodes => super::operator::nodes::membership::DRAIN_NODES,
    RollingRestarts => super::operator::nodes::restarts::ROLLING_RESTARTS,
    Upgrade => super::operator::nodes::restarts::UPGRADE,
    ReplaceNodes => super::operator::nodes::replacement::REPLACE_NODES,
    ReplaceDisks => super::operator::nodes::replacement::REPLACE_DISKS,
    LoseNodes => super::operator::nodes::replacement::LOSE_NODES,
    CorruptNodes => super::operator::nodes::replacement::CORRUPT_NODES,
    RestoreNode => super::operator::nodes::rollback::RESTORE_NODE,
    RestoreMajority => super::operator::nodes::rollback::RESTORE_MAJORITY,
    LoseMajority => super::operator::nodes::rollback::LOSE_MAJORITY,
    FillDisks => super::operator::nodes::full_disks::FILL_DISKS,

    // Placements.
    Placements => workloads::placements::PLACEMENTS,
    ChangePlacements => super::operator::placements::CHANGE_PLACEMENTS,
    RecreatePlacements => super::operator::placements::RECREATE_PLACEMENTS,
    AddRegions => super::operator::regions::ADD_REGIONS,
    DecommissionRegions => super::operator::regions::DECOMMISSION_REGIONS,
    EvictRegions => super::operator::regions::EVICT_REGIONS,
    Hubs => super::operator::routing::HUBS,
    DrainRegions => super::operator::routing::DRAIN_REGIONS,
    MoveHomes => super::operator::routing::MOVE_HOMES,

    // Deletion.
    Erasures => workloads::deletion::erasures::ERASURES,
    Drops => workloads::deletion::drops::DROPS,
    Lifecycle => workloads::deletion::expiration::LIFECYCLE,
    Ttls => workloads::deletion::expiration::TTLS,
    Renewals => workloads::deletion::renewals::RENEWALS,
    Multipart => workloads::deletion::multipart::MULTIPART,
    Versions => workloads::deletion::versions::VERSIONS,
    Imports => workloads::deletion::imports::IMPORTS,

    // Sinks, encryption and authentication.
    Sinks => workloads::sinks::SINKS,
    Encryption => super::security::at_rest::ENCRYPTION,
    Sse => super::security::sse::SSE,
    KmsKeys => super::security::kms::KMS_KEYS,
    AuthKeyRotation => super::security::kms::AUTH_KEY_ROTATION,
    AccessKeys => super::security::access_keys::ACCESS_KEYS,
    RegionOutage => super::security::access_keys::REGION_OUTAGE,
    Clones => super::operator::clones::CLONES,

    // Clocks.
    ClockJumps => faults::clocks::CLOCK_JUMPS,
    ClusterClockJumps => faults::clocks::CLUSTER_CLOCK_JUMPS,
    TimeSkips => faults::clocks::TIME_SKIPS,
}

impl Feature {
    /// Returns the name that `--only` and `--without` accept.
    pub fn name(self) -> &'static str {
        self.into()
    }
}
