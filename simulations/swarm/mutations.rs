//! The features and shapes with which the swarm campaign detects each mutation.

use atoll_core::model::mutation::Mutation;

use super::{Feature, Selection, Shape};

/// Returns the runs that expose `bug`, or `None` if another campaign detects it.
pub fn selection(bug: Mutation) -> Option<Selection> {
    storage(bug)
        .or_else(|| procedures(bug))
        .or_else(|| deletion_and_security(bug))
}

fn storage(bug: Mutation) -> Option<Selection> {
    Some(match bug {
        // Basic workloads.
        Mutation::MergeOnlyTwoSiblings | Mutation::MergeDropsOlderFields => only(1, 1, &[Feature::Merges]),
        Mutation::KeepCanceledIncrements => only(2, 1, &[Feature::Scores]),
        Mutation::SkipIndexUpdate | Mutation::IndexBuildSkipsObject => only(1, 1, &[Feature::Search]),

        // Durability and permanent losses.
        Mutation::SkipShardAdoption => only(1, 1, &[Feature::LostCatalog]),
        Mutation::SkipColdAdoption | Mutation::AdoptCorruptDownload => only(
            1,
            1,
            &[Feature::LostCatalog, Feature::ColdTier, Feature::MassDeletes],
        ),
        Mutation::DeletePackWithoutSurvey
        | Mutation::ReportLostAsRemote
        | Mutation::CountListedShards
        | Mutation::SkipShardScrub => only(1, 1, &[Feature::LostStripe]),
        Mutation::IgnoreDetectedLosses | Mutation::IgnoreRemoteLosses => only(1, 3, &[Feature::BitRot]),
        Mutation::DefaultToSingleParity => only(1, 3, &[Feature::ErasureCoding]),
        Mutation::IgnorePendingEncoding => only(1, 3, &[Feature::ExplicitScheme]),
        Mutation::PreferSpaceToRedundancy => only(1, 4, &[Feature::LongOutage]),
        Mutation::IgnoreFullObjectDisks | Mutation::SurveyIgnoresDisks => {
            only(1, 1, &[Feature::FullObjectDisk])
        }
        Mutation::IgnoreStuckWorkers | Mutation::PauseAfterOutage => only(2, 1, &[Feature::StuckWorker]),
        Mutation::SkipColdScrub | Mutation::LeakColdObjects => only(1, 1, &[Feature::LostColdObject]),
        Mutation::WaitForLostManifest => only(1, 1, &[Feature::LostManifest]),
        Mutation::HideReclaimableSpace => only(1, 1, &[Feature::ReclaimableSpace]),
        Mutation::IgnoreSchemeChange => only(1, 3, &[Feature::ChangeCoding]),
        Mutation::SkipRepacking => only(1, 1, &[Feature::MassDeletes]),

        // Backups.
        Mutation::ErasureIgnoresBackups => only(1, 1, &[Feature::EraseBeforeBackup]),
        Mutation::BudgetIgnoresBackups => only(1, 1, &[Feature::Backups]),
        Mutation::TrustBackupRoundTime => only(2, 1, &[Feature::Backups]),
        Mutation::OverwriteBackupManifest => only(1, 1, &[Feature::Backups, Feature::ExternalFaults]),
        Mutation::RestoreTrustsMetadata => only(1, 1, &[Feature::RestoreLostObjects]),
        Mutation::RestoreCutByWallClock | Mutation::PruneByLocalClock => {
            only(1, 1, &[Feature::Backups, Feature::ClockJumps])
        }
        Mutation::ReuseDamagedBackupChunks => only(1, 1, &[Feature::Backups, Feature::BackupDamage]),
        Mutation::OpenUnrestoredPlacement => only(1, 1, &[Feature::PlacementBackups, Feature::FullRestore]),
        Mutation::OpenBeforeRestore => only(1, 1, &[Feature::Backups, Feature::FullRestore]),
        Mutation::RestorePointsNeedAllRegions => only(2, 1, &[Feature::BackupDuringOutage]),
        Mutation::RestoreReplacesNewerRows | Mutation::RestoreOmitsSetting | Mutation::PruneChunksOfLog => {
            only(1, 1, &[Feature::Backups])
        }

        _ => return None,
    })
}

fn procedures(bug: Mutation) -> Option<Selection> {
    Some(match bug {
        // Node and region procedures.
        Mutation::SweepUnknownShards => only(1, 3, &[Feature::RestoreMajority, Feature::ExplicitScheme]),
        Mutation::WaitForDivergedQuorum | Mutation::DeleteBeforeMerge | Mutation::ReadDivergedReplica => {
            only(1, 3, &[Feature::RestoreMajority])
        }
        Mutation::CheckOnlyRows => only(1, 3, &[Feature::ReplaceDisks]),
        Mutation::ApproveEveryStop => only(1, 3, &[Feature::RollingRestarts, Feature::Crashes]),
        Mutation::SettleBeforeRebuild => only(1, 3, &[Feature::ReplaceNodes]),
        Mutation::DrainReportsEarly => only(1, 3, &[Feature::DrainNodes]),
        Mutation::RemovalReportsEarly => only(1, 3, &[Feature::ResizeRegions]),
        Mutation::EmptyAdoptedDisks => only(1, 3, &[Feature::LoseMajority, Feature::ExplicitScheme]),
        Mutation::FullDiskRejectsDeletes => only(1, 1, &[Feature::FillDisks]),
        Mutation::FullDiskRejectsDrops => only(1, 1, &[Feature::FillDisks]),
        Mutation::FullDiskKeepsLinkPaused => only(2, 1, &[Feature::FillDisks]),
        Mutation::AdviseRestoreForCorruptNode => only(1, 3, &[Feature::CorruptNodes]),
        Mutation::FinalizeReportsEarly => only(2, 1, &[Feature::Upgrade]),

        // Placements.
        Mutation::DeleteUsedPlacement | Mutation::PinPlainKey => only(2, 1, &[Feature::Placements]),
        Mutation::CheckBindingsOnce => only(2, 1, &[Feature::RecreatePlacements]),
        Mutation::PauseOnlyGlobalEngine => only(3, 1, &[Feature::DrainRegions, Feature::Placements]),
        Mutation::KeepRegionDrained => only(2, 1, &[Feature::DrainRegions]),
        Mutation::KeepObsoleteCopy
        | Mutation::RemoveMemberWithoutShipping
        | Mutation::IgnoreLateCancellation => only(2, 1, &[Feature::ChangePlacements]),
        Mutation::EvictBeforeCatchUp | Mutation::EvictWithoutSuspension | Mutation::KeepRegionSuspended => {
            only(3, 1, &[Feature::EvictRegions])
        }
        Mutation::EraseWithoutLeavingMember => only(3, 1, &[Feature::Erasures, Feature::Placements]),
        Mutation::CheckHomeLocally => only(2, 3, &[Feature::MoveHomes]),
        Mutation::LeaveWithoutChunks => only(2, 1, &[Feature::DecommissionRegions]),
        Mutation::KeepEvictedHomes => only(3, 1, &[Feature::EvictRegions, Feature::MoveHomes]),
        Mutation::EvictWithoutPlacementSurvey => only(3, 1, &[Feature::EvictRegions, Feature::Placements]),

        _ => return None,
    })
}

fn deletion_and_security(bug: Mutation) -> Option<Selection> {
    Some(match bug {
        // Deletion.
        Mutation::RestoreErasedKeys => only(1, 1, &[Feature::Erasures, Feature::Backups]),
        Mutation::AwaitIdleRegions => only(2, 1, &[Feature::Lifecycle]),
        Mutation::KeepExpiredValues => only(1, 1, &[Feature::Ttls]),
        Mutation::RestartIgnoresExtension => only(2, 1, &[Feature::Renewals, Feature::Partitions]),
        Mutation::ErasureSkipsChunks | Mutation::ErasureSkipsCompaction => only(1, 1, &[Feature::Erasures]),
        Mutation::ErasureSkipsLogs | Mutation::EraseLaterWrites => only(2, 1, &[Feature::Erasures]),
        Mutation::KeepDroppedRows | Mutation::ReadDroppedGeneration => only(1, 1, &[Feature::Drops]),
        Mutation::MarkBucketOnlyAfterFinalize => only(2, 1, &[Feature::Drops, Feature::Upgrade]),
        Mutation::CheckEmptyOnce | Mutation::KeepBucketMark | Mutation::DeleteBucketBeforeCheck => {
            only(2, 1, &[Feature::Drops])
        }
        Mutation::ExpireByLocalClock => only(1, 1, &[Feature::Lifecycle, Feature::ClockJumps]),
        Mutation::NoncurrentSinceCreation | Mutation::SkipLifecycleChanges => {
            only(1, 1, &[Feature::Lifecycle])
        }
        Mutation::PurgeByLocalClock => only(1, 1, &[Feature::Ttls, Feature::ClockJumps]),
        Mutation::ExpireBySlowClock | Mutation::AccumulateClockSteps => {
            only(1, 1, &[Feature::ClusterClockJumps])
        }
        Mutation::SteadyTimeOmitsSuspension => only(1, 1, &[Feature::TimeSkips]),
        Mutation::TrustDelayedHeartbeat => only(3, 1, &[Feature::TimeSkips]),
        Mutation::FinishUploadTwice | Mutation::ForgetCompletion => only(2, 1, &[Feature::Multipart]),
        Mutation::ForgetOlderVersions | Mutation::LastVersionIsCurrent => only(2, 1, &[Feature::Versions]),
        Mutation::ImportForgetsDeletes => only(1, 1, &[Feature::Imports]),
        Mutation::ImportWinsByTimestamp => only(3, 1, &[Feature::Imports, Feature::SlowLinks]),

        // Sinks, encryption and authentication.
        Mutation::SinkSkipsUndelivered => only(1, 1, &[Feature::Sinks, Feature::Crashes]),
        Mutation::SinkReadsOnlyLocalLog => only(2, 1, &[Feature::Sinks, Feature::LoseMajority]),
        Mutation::ReleaseLogAtStalePosition => only(1, 3, &[Feature::Sinks, Feature::StaleMetadata]),
        Mutation::SinkIgnoresKeyOrder | Mutation::ReplayDiscardsRejected => only(1, 1, &[Feature::Sinks]),
        Mutation::RewrapOnlyInMemory | Mutation::AdoptMistakenRootKey | Mutation::EncryptOnlyValues => {
            only(1, 1, &[Feature::Encryption])
        }
        Mutation::AppendChunkPlaintext => only(1, 1, &[Feature::Encryption]),
        Mutation::StoreShardPlaintext => only(1, 3, &[Feature::Encryption, Feature::ErasureCoding]),
        Mutation::IgnoreDataKeyCopy => only(1, 3, &[Feature::Encryption, Feature::LoseMajority]),
        Mutation::ConfirmForUnreachableNodes => only(1, 3, &[Feature::AccessKeys, Feature::Partitions]),
        Mutation::FailKmsWriteDuringElection => only(1, 3, &[Feature::Sse]),
        Mutation::OmitDeliveryTimestamp => {
            only(1, 1, &[Feature::Clones, Feature::Sinks, Feature::ExternalFaults])
        }
        Mutation::EncryptWithStaleKmsKey => only(1, 3, &[Feature::KmsKeys]),
        Mutation::RejectKeyWithoutRefresh => only(1, 3, &[Feature::AccessKeys, Feature::StaleMetadata]),
        Mutation::DeliverFromClone => only(1, 1, &[Feature::Clones, Feature::Sinks]),
        Mutation::ChangeDeliveryIds => only(1, 1, &[Feature::Sinks, Feature::Upgrade, Feature::Crashes]),
        Mutation::IgnoreBucketEncryption => only(1, 1, &[Feature::Sse]),
        Mutation::IgnoreCustomerKey => only(1, 1, &[Feature::Sse]),
        Mutation::SkipKmsConfirmation => only(2, 1, &[Feature::KmsKeys, Feature::Partitions]),
        Mutation::KeepDestroyedSecret => only(1, 1, &[Feature::KmsKeys]),
        Mutation::ResealWithoutWrite => only(1, 1, &[Feature::AuthKeyRotation]),
        Mutation::ConfirmAccessKeyEarly => only(2, 1, &[Feature::AccessKeys, Feature::Partitions]),
        Mutation::ResealOnlyLocalKeys => only(3, 1, &[Feature::AuthKeyRotation, Feature::Partitions]),
        Mutation::ExpireSecretByLocalClock => only(2, 1, &[Feature::AccessKeys, Feature::ClockJumps]),
        Mutation::KeepRotatedSecret => only(1, 1, &[Feature::AccessKeys]),
        Mutation::RejectKeysWhenIsolated => only(2, 1, &[Feature::RegionOutage]),
        Mutation::SkipColdOwnership | Mutation::TrustCopiedIdentity => only(1, 1, &[Feature::Clones]),

        _ => return None,
    })
}

/// Selects `features` in a cluster of `regions` regions with `nodes` nodes each.
pub fn only(regions: u64, nodes: u64, features: &[Feature]) -> Selection {
    Selection {
        only: features.to_vec(),
        without: Vec::new(),
        shape: Some(Shape { regions, nodes }),
    }
}
