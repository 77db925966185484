//! The mutation corpus: deliberate bugs that simulation builds can enable to verify that the
//! checkers detect them. [`inject_bug!`](crate::inject_bug) places a bug in the code. In all other
//! builds [`is_on`] is `false` at compile time, so the bugs are compiled out.

/// Runs a statement only while a simulation has enabled the named [`Mutation`]. Separate several
/// names with `|`.
///
/// Write the correct code first, then add a statement that breaks it, such as an early return or an
/// assignment. Removing the statement must leave the production behavior. Every build type-checks
/// the statement, so the variables and imports that it uses cause no warnings.
///
/// ```
/// use atoll_core::inject_bug;
///
/// fn is_next(seq: u64, applied: u64) -> bool {
///     inject_bug!(SkipGap, return seq > applied);
///     seq == applied + 1
/// }
///
/// assert!(!is_next(3, 1));
/// ```
#[macro_export]
macro_rules! inject_bug {
    ($($name:ident)|+, $statement:expr $(,)?) => {
        if $($crate::model::mutation::is_on($crate::model::mutation::Mutation::$name))||+ {
            $statement;
        }
    };
}

/// An injectable bug. Each is a plausible mistake, or one that a similar system has shipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::EnumIter)]
pub enum Mutation {
    /// Writes are acknowledged when submitted to the disk, before they are durable.
    RespondBeforeSync,
    /// A peer's commits are acknowledged on arrival, before they are durable.
    AcknowledgeOnArrival,
    /// Commits are applied without waiting for their dependencies.
    SkipDependencies,
    /// A gap in a replica's sequence numbers is ignored.
    SkipGap,
    /// A duplicate commit is applied and logged again.
    ApplyTwice,
    /// A merged version receives a new timestamp.
    RestampOnMerge,
    /// The last version to arrive wins, regardless of its timestamp.
    LastArrivalWins,
    /// Losing versions are not written to the conflict log.
    SkipConflictLog,
    /// A delete leaves no tombstone, so an older concurrent write can resurrect the value.
    CollectTombstoneEarly,
    /// A region's report counts toward stability before the changes in it are applied locally.
    StabilityFromReports,
    /// An unreachable region is left out of the stability computation.
    StabilityWithoutUnreachable,
    /// A purge takes effect only on the replica that issued it.
    PurgeOneReplica,
    /// Only the newest of several concurrent adds of a member is kept.
    DropDot,
    /// A remove also deletes concurrent additions that it has not observed.
    RemoveUnseen,
    /// Removing a map field fails to delete the versions that the remove operation observed.
    KeepRemovedField,
    /// An assignment or a removal leaves no floor, so a concurrent increment restores the old total.
    KeepCanceledIncrements,
    /// A write to an expired collection discards its members although another region extended it.
    RestartIgnoresExtension,
    /// A counter's totals from other regions are added, not merged.
    AddTotals,
    /// A reset also clears concurrent changes that it has not observed.
    ResetUnseen,
    /// Preconditions of any type check stored state and ignore earlier writes in the same entry.
    StalePrecondition,
    /// A write that lists the siblings it replaces also replaces all other siblings.
    ReplaceUnseenSiblings,
    /// After a restart, timestamps resume from the wall clock instead of after the last issued
    /// timestamp.
    ForgetLastTimestamp,
    /// The version vector is not persisted with the rows.
    ForgetVector,
    /// A replaced row stays in the digest.
    DigestKeepsOldRow,
    /// The log is truncated while a peer still needs it.
    TruncateLogEarly,
    /// Expiration uses the local clock, no matter how skewed it is.
    TrustLocalClock,
    /// A rewind request counts as an acknowledgment, so the watermark advances past a gap.
    RewindAcknowledges,
    /// Requests do not wait for their session token.
    IgnoreSession,
    /// Session tokens are built from the in-memory table, which briefly lags behind the rows
    /// visible to reads.
    TokenFromTable,
    /// The closed timestamp is the current time, ignoring commits that are still being written.
    CloseTimestampEarly,
    /// `global_quorum` writes are acknowledged before any other region has them.
    RespondBeforeMajority,
    /// `global_quorum` reads do not query other regions.
    SkipReadQuorum,
    /// `global_quorum` writes do not catch up with a majority before they replace a value.
    SkipWriteQuorum,
    /// A region always reports its data as fresh.
    UnderstateStaleness,
    /// Every region serves `strong` requests, even if it is not the home region.
    StrongAnywhere,
    /// A new home region starts serving before it has the previous home region's writes.
    StartUnprepared,
    /// The previous home region reports its final version vectors while it still has writes in
    /// flight.
    HandOverWithoutDrain,
    /// A partition leader checks the home region against its local rows instead of querying the
    /// leader of the configuration partition.
    CheckHomeLocally,
    /// Each operation of a batch is committed separately.
    SplitBatch,
    /// A rejected batch keeps the operations that precede the rejected operation.
    KeepRejectedBatch,
    /// The outcome of a write with an idempotency key is not stored.
    ForgetIdempotency,
    /// The region's health improves at the first passing check, without a stabilization period.
    FlapHealth,
    /// Changes are still reported as missing after they have arrived.
    KeepMissing,
    /// A failed partition is restarted while its disk writes are still in flight.
    RestartWithoutDrain,
    /// A node's votes are not stored: after a restart it votes again in the same term.
    ForgetVote,
    /// Raft entries are acknowledged before they are durable.
    AppendBeforeSync,
    /// A partition snapshot omits its version vector.
    SnapshotWithoutVector,
    /// A leader serves reads without a lease, although another leader may have been elected.
    ReadWithoutLease,
    /// A new leader accepts writes before applying the entries that earlier leaders committed.
    SkipBarrier,
    /// A new leader ignores its voters' closed timestamp floors, so its timestamps start from its
    /// own clock.
    IgnoreVoterFloors,
    /// A new member becomes a voter before it has caught up.
    PromoteBeforeCatchUp,
    /// Every data directory of a node gets the same incarnation, so a wiped node votes again under
    /// its old member ID.
    ReuseNodeIncarnation,
    /// During joint consensus, closed timestamps and leases only require the new voters.
    IgnoreOldVoters,
    /// A removed node keeps serving requests.
    ServeRemoved,
    /// A node drops the replicas that are not in its local plan, without checking whether other
    /// nodes still rely on them.
    DropReplicaUnconfirmed,
    /// A node that has dropped a replica votes as if it had never held it.
    VoteAfterDropping,
    /// A resync resurrects data that was removed locally.
    JoinRemoved,
    /// A resync removes data that the source region has never observed.
    JoinUnseen,
    /// A partition adopts another region's version vector before it has received that region's
    /// rows.
    VectorBeforeRows,
    /// Row comparison between regions does not account for in-flight changes.
    CompareWithoutMask,
    /// Repaired rows are not read back for verification.
    SkipRepairVerification,
    /// A row's chunk references are not recorded.
    ForgetReferences,
    /// A chunk counts as stored when submitted to the disk, before it is durable.
    RespondBeforeChunkSync,
    /// An upload leaves its chunks unpinned while no row references them yet.
    ForgetPins,
    /// An object counts as replicated as soon as another region has its row.
    ConfirmChunksWithRow,
    /// A restarted node skips recovery and rejoins its Raft groups with whatever state is on its
    /// disk.
    SkipRecovery,
    /// A follower accepts entries from a leader that is missing entries the follower has committed.
    IgnoreDivergence,
    /// A leader waits forever for a quorum that needs a diverged replica.
    WaitForDivergedQuorum,
    /// A delete commits while a reachable node has a rolled-back write of the same key.
    DeleteBeforeMerge,
    /// A diverged replica counts as current once its index reaches the leader's read index.
    ReadDivergedReplica,
    /// A home region serves requests in a new incarnation without a survey of its nodes.
    SkipRollbackCheck,
    /// A single-node region keeps its incarnation when a peer region is unreachable at startup.
    TrustDiskWithoutPeers,
    /// The recovery from a lost quorum commits entries that the lost nodes may have replaced.
    RebuildCommitsWholeLog,
    /// The groups that result from a split do not inherit their parent's vote.
    SplitForgetsVote,
    /// A split does not copy the log entries after the checkpoint.
    SplitDropsLogTail,
    /// The leases that a voter granted in a group do not apply to the groups that replace it.
    SplitForgetsLeases,
    /// A group's checkpoint includes entries that a partition has not written yet.
    CheckpointBeforeApply,
    /// A group snapshot completes without one of the partitions that the follower needs.
    SnapshotSkipsPartition,
    /// A joining region's acknowledgments count toward a global quorum.
    LearnerInQuorum,
    /// A change to the region list starts while another change is in progress.
    ConcurrentRegionChanges,
    /// Writes that an evicted region delivers after its eviction are applied.
    AcceptEvictedWrites,
    /// A region is decommissioned before the other regions have its object data.
    LeaveWithoutChunks,
    /// The homes of an evicted region do not move to its successor.
    KeepEvictedHomes,
    /// An eviction ignores the objects whose rows have reached only other regions.
    EvictBeforeCatchUp,
    /// An eviction ignores the objects of placements that the receiving region does not store.
    EvictWithoutPlacementSurvey,
    /// A region can deliver changes between the survey for abandoned objects and its eviction.
    EvictWithoutSuspension,
    /// A region remains suspended after it has reconnected.
    KeepRegionSuspended,
    /// An erasure completes while a leaving or former member of a placement has the values.
    EraseWithoutLeavingMember,
    /// A region is removed from a placement without shipping its last writes.
    RemoveMemberWithoutShipping,
    /// A region leaves a placement although its removal was reported as canceled.
    IgnoreLateCancellation,
    /// A placement is deleted while namespaces are bound to it.
    DeleteUsedPlacement,
    /// A placement is deleted although a namespace was bound to it during the deletion.
    CheckBindingsOnce,
    /// A region that has left a placement keeps its copy.
    KeepObsoleteCopy,
    /// A region outside a placement stores the idempotency key of a proxied write, not its hash.
    PinPlainKey,
    /// A link pause does not apply to the engines of placements.
    PauseOnlyGlobalEngine,
    /// A region stays drained from DNS after it is resumed.
    KeepRegionDrained,
    /// The version vector entries of retired incarnations are discarded while rows still depend on
    /// them.
    PruneLiveEntries,
    /// A change feed resumes in another region without rewinding to a prefix of that region's log.
    ResumeWithoutRewind,
    /// A change feed reports the value of a change that lost a conflict.
    FeedIgnoresConflicts,
    /// A merge handler receives only the two newest siblings.
    MergeOnlyTwoSiblings,
    /// `json-merge` drops the fields that the newest sibling does not have.
    MergeDropsOlderFields,
    /// Writes do not update a search index.
    SkipIndexUpdate,
    /// Each step of a search index build omits its last object.
    IndexBuildSkipsObject,
    /// A sink's stored position advances past events that have not been delivered.
    SinkSkipsUndelivered,
    /// After a resync, a sink skips the events that only the logs of other regions contain.
    SinkReadsOnlyLocalLog,
    /// A leader stops retaining the log for a consumer whose locally stored position is outdated.
    ReleaseLogAtStalePosition,
    /// A sink sends an event while an earlier event of the same key is undelivered.
    SinkIgnoresKeyOrder,
    /// A replay deletes the dead letters that the destination rejects again.
    ReplayDiscardsRejected,
    /// A node reports the new root key without storing the data key that it has wrapped again.
    RewrapOnlyInMemory,
    /// A node adopts a root key that cannot unwrap its stored data key.
    AdoptMistakenRootKey,
    /// Encryption at rest omits the user data that is part of storage keys.
    EncryptOnlyValues,
    /// An encrypted record of a segment is followed by the plaintext of its chunk.
    AppendChunkPlaintext,
    /// The blocks of a shard are not encrypted.
    StoreShardPlaintext,
    /// A new data directory gets a new data key, although its disks hold encrypted objects.
    IgnoreDataKeyCopy,
    /// A region confirms the change of an access key although one of its nodes is unreachable.
    ConfirmForUnreachableNodes,
    /// An SSE-KMS write fails while the system partition elects a leader.
    FailKmsWriteDuringElection,
    /// A clone delivers events to the sinks of its original.
    DeliverFromClone,
    /// An upgrade changes the delivery IDs of existing events.
    ChangeDeliveryIds,
    /// A delivery ID never includes the timestamp, so a clone reuses the IDs of its original.
    OmitDeliveryTimestamp,
    /// A node encrypts new objects with the KMS keys of its outdated replica.
    EncryptWithStaleKmsKey,
    /// A node rejects credentials without catching up with its region.
    RejectKeyWithoutRefresh,
    /// An object is stored without the default encryption of its bucket.
    IgnoreBucketEncryption,
    /// The SSE-C headers of uploads and downloads are ignored.
    IgnoreCustomerKey,
    /// A change to a KMS key is acknowledged before the other regions enforce it.
    SkipKmsConfirmation,
    /// The destruction of a KMS key leaves its secret in place.
    KeepDestroyedSecret,
    /// Resealing leaves the KMS keys encrypted with the previous version of `auth.key`.
    ResealWithoutWrite,
    /// Resealing succeeds without the KMS keys that other regions have not replicated yet.
    ResealOnlyLocalKeys,
    /// A change to an access key counts as confirmed by regions that have not received it.
    ConfirmAccessKeyEarly,
    /// The previous secret of a rotated access key never expires.
    KeepRotatedSecret,
    /// A rotation without an overlap expires the previous secret by the clock of one node.
    ExpireSecretByLocalClock,
    /// A region rejects all access keys after a day without contact with other regions.
    RejectKeysWhenIsolated,
    /// A node writes and deletes cold data without proving that its cluster owns the store.
    SkipColdOwnership,
    /// The owner of an external target is identified by data that is copied with its disk.
    TrustCopiedIdentity,
    /// A region decrements a bounded counter with rights that other regions hold.
    SpendForeignRights,
    /// A region takes over the rights of an incarnation whose decrements may have been lost.
    InheritLostRights,
    /// A region creates a bounded counter without the namespace's home region.
    CreateCounterAnywhere,
    /// A spoke routes only through its first hub, even if that hub has failed.
    IgnoreFallbackHubs,
    /// A secondary forwards a write without pinning its idempotency key to the primary.
    ForwardWithoutPin,
    /// A missing object is reported without querying the other regions.
    SkipRemoteLookup,
    /// Every region changes locks and removes versions by itself, without a majority of regions.
    DecideLocksLocally,
    /// A retention period ends according to the local clock alone.
    EndLockByLocalClock,
    /// An erasure does not wait until the replication log is redacted.
    ErasureSkipsLogs,
    /// An erasure leaves the chunks of erased objects to the garbage collector.
    ErasureSkipsChunks,
    /// An erasure completes without rewriting the database files.
    ErasureSkipsCompaction,
    /// A region's erasure cutoff also covers the later writes that it has received from the origin.
    EraseLaterWrites,
    /// A restore from a backup brings back the keys of later erasures.
    RestoreErasedKeys,
    /// The rows of a dropped namespace are never deleted.
    KeepDroppedRows,
    /// Reads ignore drops and use the first generation of a namespace.
    ReadDroppedGeneration,
    /// A bucket stays deleted although an object was written during its deletion.
    CheckEmptyOnce,
    /// A bucket is deleted before the final check, so an interrupted request cannot restore it.
    DeleteBucketBeforeCheck,
    /// A bucket is marked before its deletion only after an upgrade is finalized.
    MarkBucketOnlyAfterFinalize,
    /// The mark of an interrupted deletion blocks the writes of its bucket forever.
    KeepBucketMark,
    /// Lifecycle rules are evaluated at the time of the local wall clock.
    ExpireByLocalClock,
    /// A noncurrent version's age counts from its creation instead of from its replacement.
    NoncurrentSinceCreation,
    /// Writes do not mark their objects as changed in the lifecycle index.
    SkipLifecycleChanges,
    /// A delete marker expires only after every region has made a later write.
    AwaitIdleRegions,
    /// Expired values are hidden, but never purged.
    KeepExpiredValues,
    /// Values with a TTL are purged at the time of the local wall clock.
    PurgeByLocalClock,
    /// Requests compare TTLs with a clock that was set back, although TTLs start at steady time.
    ExpireBySlowClock,
    /// A node without peers follows any number of small clock jumps.
    AccumulateClockSteps,
    /// Steady time stands still while the machine is suspended.
    SteadyTimeOmitsSuspension,
    /// A peer's clock is estimated from its most delayed heartbeat.
    TrustDelayedHeartbeat,
    /// A multipart upload is completed or aborted without checking that it is still in progress.
    FinishUploadTwice,
    /// The retry of a successful `CompleteMultipartUpload` request is rejected.
    ForgetCompletion,
    /// Removing the current version of an object does not make the previous version current.
    ForgetOlderVersions,
    /// The last object version to arrive becomes current, regardless of its timestamp.
    LastVersionIsCurrent,
    /// A delete during an import leaves only a tombstone.
    ImportForgetsDeletes,
    /// An imported `null` version wins over a concurrent write with an older timestamp.
    ImportWinsByTimestamp,
    /// A retired pack is deleted at once, without waiting for nodes to fetch the chunks they use.
    DeletePackWithoutSurvey,
    /// A scan that an outage has prolonged is followed by a pause of many times that duration.
    PauseAfterOutage,
    /// The reported redundancy is not updated when a disk fails or fills up.
    SurveyIgnoresDisks,
    /// A node reports the previous tolerance after it has found a corrupt copy.
    IgnoreDetectedLosses,
    /// A node reports the previous tolerance after another node has found a corrupt copy.
    IgnoreRemoteLosses,
    /// A full disk rejects `atoll link resume`, which would release the logs.
    FullDiskKeepsLinkPaused,
    /// The reported tolerance counts replicas that a scheme with less redundancy is about to replace.
    IgnorePendingEncoding,
    /// Chunks that no node has are reported as waiting to be fetched from another region.
    ReportLostAsRemote,
    /// A lost pack catalog is not rebuilt from the shards.
    SkipShardAdoption,
    /// A lost pack catalog is not rebuilt from the cold store.
    SkipColdAdoption,
    /// The automatic scheme of three nodes is 2+1, which survives fewer losses than three replicas.
    DefaultToSingleParity,
    /// Stripes that have lost a node are not encoded again if the disks are more than 70% full.
    PreferSpaceToRedundancy,
    /// Existing stripes keep their scheme when the operator configures another scheme.
    IgnoreSchemeChange,
    /// Full object disks do not affect health.
    IgnoreFullObjectDisks,
    /// Shards are verified only when a client reads them.
    SkipShardScrub,
    /// A worker whose run never ends does not affect health.
    IgnoreStuckWorkers,
    /// Cold data is verified only when a client reads it.
    SkipColdScrub,
    /// The objects of deleted packs stay in the cold store.
    LeakColdObjects,
    /// The maintenance of all packs waits forever for the lost chunk list of one object.
    WaitForLostManifest,
    /// The storage status omits the space that deleted objects will return.
    HideReclaimableSpace,
    /// A pack keeps its garbage for as long as one of its chunks is in use.
    SkipRepacking,
    /// A survey counts the shards that the catalog lists, whether or not they exist.
    CountListedShards,
    /// The pack catalog is rebuilt from a download that was corrupted in transit.
    AdoptCorruptDownload,
    /// The sweep deletes the shards of a pack that is still being written.
    SweepShardsInFlight,
    /// A catalog row that other nodes store is treated as absent.
    IgnoreRemoteCatalogRows,
    /// The sweep deletes the shards of a pack that is not in the catalog.
    SweepUnknownShards,
    /// The safety check for stopping or destroying a node ignores object data.
    CheckOnlyRows,
    /// The safety check allows a node to stop although the region depends on it.
    ApproveEveryStop,
    /// A membership change is reported as complete before the object data is rebuilt.
    SettleBeforeRebuild,
    /// A drain is reported as complete as soon as it is committed.
    DrainReportsEarly,
    /// The removal of a node is reported as complete as soon as it is committed.
    RemovalReportsEarly,
    /// A node with a new data directory deletes the shards on its object disks.
    EmptyAdoptedDisks,
    /// Deletes may not use the disk reserve.
    FullDiskRejectsDeletes,
    /// The system records of drops and erasures may not use the disk reserve.
    FullDiskRejectsDrops,
    /// The status advises restoring a backup when a single node is corrupt.
    AdviseRestoreForCorruptNode,
    /// A finalization succeeds as soon as one node has started it.
    FinalizeReportsEarly,
    /// A backup's manifest is replaced without a condition, so a stalled write overwrites a newer one.
    OverwriteBackupManifest,
    /// A restore treats an object as intact without reading its data.
    RestoreTrustsMetadata,
    /// The default restore point omits the changes whose timestamps are ahead of the wall clock.
    RestoreCutByWallClock,
    /// New snapshots keep referring to the chunks in damaged backup files.
    ReuseDamagedBackupChunks,
    /// A full restore opens a placement before the placement's own backup is restored.
    OpenUnrestoredPlacement,
    /// A full restore opens the cluster before it has written the data.
    OpenBeforeRestore,
    /// A backup gains no restore points while a region is unreachable.
    RestorePointsNeedAllRegions,
    /// A restore without a time deletes and overwrites the writes after the newest restore point.
    RestoreReplacesNewerRows,
    /// A restore omits a namespace's quota.
    RestoreOmitsSetting,
    /// A prune deletes the chunks that only the archived log refers to.
    PruneChunksOfLog,
    /// A prune expires restore points according to the local clock alone.
    PruneByLocalClock,
    /// An erasure removes the garbage of other keys before a backup has archived it.
    ErasureIgnoresBackups,
    /// A bucket over its chunk budget loses overwritten data before a backup has archived it.
    BudgetIgnoresBackups,
    /// A round of archiving is assumed to include the earlier writes of all regions.
    TrustBackupRoundTime,
    /// An upgraded node writes its newest formats before the upgrade is finalized.
    UseFormatBeforeFinalize,
    /// An upgrade is finalized without the nodes that are unreachable.
    FinalizeWithoutUnreachable,
    /// A release barrier does not depend on the earlier writes of its region.
    ReleaseWithoutDependencies,
    /// A forwarded conditional write returns before the client's region has applied its outcome.
    SkipAcquire,
}

#[cfg(feature = "simulation")]
thread_local! {
    static ACTIVE: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
    static IS_SIMULATING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    static DRAWS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Returns the sequence number from which a simulation derives its next secret or salt, so that
/// runs are reproducible. Returns `None` if this thread runs no simulation.
#[cfg(feature = "simulation")]
#[must_use]
pub fn next_simulated_draw() -> Option<u64> {
    is_simulating().then(|| DRAWS.replace(DRAWS.get() + 1))
}

/// Always returns `None`, because this build cannot run simulations.
#[cfg(not(feature = "simulation"))]
#[must_use]
#[inline(always)]
pub fn next_simulated_draw() -> Option<u64> {
    None
}

/// Returns whether this thread runs a simulation, which enables expensive invariant checks. Other
/// tests share the simulation build and must behave like production code.
#[cfg(feature = "simulation")]
#[must_use]
pub fn is_simulating() -> bool {
    IS_SIMULATING.get()
}

/// Always returns `false`, because this build cannot run simulations.
#[cfg(not(feature = "simulation"))]
#[must_use]
#[inline(always)]
pub fn is_simulating() -> bool {
    false
}

/// Returns whether `mutation` is enabled on this thread. A simulated cluster runs on a single
/// thread.
#[cfg(feature = "simulation")]
#[must_use]
pub fn is_on(mutation: Mutation) -> bool {
    ACTIVE.get() == Some(mutation)
}

/// Always returns `false`, because mutations only exist in simulation builds.
#[cfg(not(feature = "simulation"))]
#[must_use]
#[inline(always)]
pub fn is_on(_mutation: Mutation) -> bool {
    false
}

/// Marks this thread as running a simulation, with at most one mutation enabled.
#[cfg(feature = "simulation")]
pub fn start_simulation(mutation: Option<Mutation>) {
    IS_SIMULATING.set(true);
    DRAWS.set(0);
    ACTIVE.set(mutation);
}

#[cfg(all(test, feature = "simulation"))]
mod tests {
    use super::{Mutation, start_simulation};

    #[test]
    fn statement_runs_only_for_the_named_mutations() {
        let is_injected = |mutation| {
            let simulation = std::thread::spawn(move || {
                start_simulation(mutation);
                inject_bug!(SkipGap | ApplyTwice, return true);
                false
            });
            simulation.join().unwrap()
        };
        assert!(is_injected(Some(Mutation::SkipGap)));
        assert!(is_injected(Some(Mutation::ApplyTwice)));
        assert!(!is_injected(Some(Mutation::DropDot)));
        assert!(!is_injected(None));
    }
}
