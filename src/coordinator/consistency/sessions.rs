//! Session tokens: waits for the changes that a client has observed, and issues updated tokens
//! (decision 0015).
//!
//! A token holds one timestamp per region. A request waits until every partition that it touches
//! has applied all changes up to those timestamps. The timestamps of removed regions are replaced
//! with an epoch of the region list, which records their final changes (decision 0066).
//!
//! A client's token has a separate part for each engine. An engine waits only for its own part, and
//! returns the other parts unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_cluster::metadata::EngineScope;
use atoll_cluster::state::{LocalReplica, NodeIdentity, PartitionTable, PartitionView, PeerRegions};
use atoll_core::format::keys::meta;
use atoll_core::format::{ENGINES_MAX, EngineTokens, TokenCodec, TokenError, values};
use atoll_core::inject_bug;
use atoll_core::model::causality::SessionToken;
use atoll_core::model::causality::footprint::{self, Footprint};
use atoll_core::model::cluster::{Epoch, RegionList};
use atoll_core::model::consensus::REGION_GROUP;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::request::Request;
use atoll_core::model::time::{Hlc, HybridClock, check_timestamp};
use atoll_core::model::{Committed, RequestError};
use atoll_replication::multiraft::Router;
use atoll_runtime::admission::Admission;
use atoll_runtime::env::store::Family;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::wait::{retry, wait_until};
use atoll_storage::Database;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::time::{Instant, timeout_at};

use crate::request::Replicas;
use crate::request::replicas::SHIPMENT_RETRY;

/// The earlier accesses that a new session token must cover.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CoveredAccess {
    Reads,
    Writes,
}

/// Issues, encodes and waits for session tokens.
pub struct Sessions {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub hybrid_clock: Arc<HybridClock>,
    pub database: Database,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    /// `None` in a single-node region.
    pub router: Option<Arc<Router>>,
    pub tokens: Arc<TokenCodec>,
    pub scope: EngineScope,
    pub replicas: Arc<Replicas>,
}

impl Sessions {
    fn codec(&self) -> TokenCodec {
        self.tokens.restored(self.scope.restore_id())
    }

    /// Returns this engine's key in [`EngineTokens`].
    fn engine(&self) -> Option<Epoch> {
        self.scope.placement.map(|id| id.created)
    }

    fn decode_all(&self, text: &str) -> Result<EngineTokens, TokenError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError::Malformed)?;
        self.codec().decode_all(&bytes)
    }

    /// Adds the other engines' parts of the `received` tokens to the token `issued`, except for
    /// those of deleted placements. Returns `None` if there is nothing to add.
    pub fn carry_over<'a>(&self, issued: &str, received: impl Iterator<Item = &'a str>) -> Option<String> {
        let list = self.scope.cluster_list();
        let may_exist = |created: Epoch| {
            created > list.epoch()
                || list
                    .placements()
                    .iter()
                    .any(|placement| placement.id.created == created)
        };
        let mut tokens = EngineTokens::new();
        for (engine, token) in received.filter_map(|text| self.decode_all(text).ok()).flatten() {
            let has_room = tokens.len() < ENGINES_MAX || tokens.contains_key(&engine);
            if has_room && engine != self.engine() && engine.is_none_or(may_exist) {
                tokens.entry(engine).or_default().merge(&token);
            }
        }
        if tokens.is_empty() {
            return None;
        }
        let share = footprint::PARTITIONS_MAX / tokens.len();
        for token in tokens.values_mut() {
            token.footprint.truncate(share, |_| true);
        }
        tokens.extend(self.decode_all(issued).ok()?);
        Some(URL_SAFE_NO_PAD.encode(self.codec().encode_all(&tokens)))
    }

    /// Encodes a session token in the text form used by clients, without removed regions.
    pub fn encode_session(&self, token: &SessionToken) -> String {
        let list = self.peers.list();
        if !list.has_departed() && token.footprint.iter().count() <= footprint::PARTITIONS_MAX {
            return URL_SAFE_NO_PAD.encode(self.codec().encode_all([(&self.engine(), token)]));
        }
        let mut token = token.clone();
        token.footprint.truncate(footprint::PARTITIONS_MAX, |_| true);
        list.prune(&mut token);
        URL_SAFE_NO_PAD.encode(self.codec().encode_all([(&self.engine(), &token)]))
    }

    /// Decodes this engine's part of a session token sent by a client.
    pub fn decode_session(&self, text: &str) -> Result<SessionToken, TokenError> {
        let mut token = self.decode_all(text)?.remove(&self.engine()).unwrap_or_default();
        self.peers.list().prune_issued(&mut token);
        Ok(token)
    }

    /// Waits until this node has applied all changes covered by `token`.
    pub async fn wait_for_session(
        &self,
        scope: PartitionScope,
        token: &SessionToken,
        admission: Option<&Admission>,
    ) {
        inject_bug!(IgnoreSession, return);
        // A region in the token may be removed during the wait.
        let mut changes = self.peers.subscribe();
        loop {
            let list = self.peers.list();
            let mut token = token.clone();
            list.prune(&mut token);
            let is_known = token.epoch <= u64::from(list.epoch().0);
            tokio::select! {
                biased;
                () = self.wait_for_changes(list, scope, &token, admission), if is_known => return,
                () = changes.changed() => {}
            }
        }
    }

    /// Waits for the changes that a pruned token covers, which include the final changes of the
    /// removed regions in `list`.
    async fn wait_for_changes(
        &self,
        list: &RegionList,
        scope: PartitionScope,
        token: &SessionToken,
        admission: Option<&Admission>,
    ) {
        if list.has_departed() {
            self.wait_for_final_changes(list, scope, admission).await;
        }
        let local_timestamp = token.timestamp(self.identity.region);
        // The session's local changes may have been written on another node of the region.
        if local_timestamp > Hlc::ZERO {
            retry(SHIPMENT_RETRY, || {
                self.replicas.catch_up_for_client(scope, admission)
            })
            .await;
        }
        // Local changes are now present, unless the token is forged or comes from an incarnation
        // whose last changes were lost.
        self.wait_for_local_timestamp(local_timestamp, admission).await;
        // After a rollback, a newer write can satisfy the timestamp check above before the
        // session's own write has been recovered.
        let is_recovering = |partition| self.local_replica.is_missing_local_changes(partition);
        if local_timestamp > Hlc::ZERO {
            let has_recovered = || !scope.partitions(self.identity.partitions).any(is_recovering);
            wait_until(|| self.local_replica.subscribe_to_recovery(scope), has_recovered).await;
        }
        let covered = async {
            for partition in scope.partitions(self.identity.partitions) {
                let is_covered = |view: &PartitionView| {
                    // Stop waiting for a partition held elsewhere, because the caller will forward
                    // the request. The configuration partition is on every node.
                    (view.is_elsewhere && partition != REGION_GROUP.first)
                        || view.covers(token, self.identity.region)
                };
                self.partitions.wait_until(partition, is_covered).await;
            }
        };
        if self.router.is_none() {
            return covered.await;
        }
        // The region's leaders may already have the changes. Querying them is faster than waiting
        // for them to notify this node.
        let catch_up = async {
            // On failure, the changes still arrive through normal replication.
            let _ = self.replicas.catch_up_for_client(scope, admission).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = covered => {}
            () = catch_up => {}
        }
    }

    /// Waits until this node has the final changes of the removed regions in `list`. Changes that
    /// no region has anymore, for example after a restore from a backup, are not waited for.
    async fn wait_for_final_changes(
        &self,
        list: &RegionList,
        scope: PartitionScope,
        admission: Option<&Admission>,
    ) {
        let is_behind = |partition: &PartitionId| {
            self.partitions.read(*partition, |view| {
                !view.is_elsewhere && !list.has_final_changes(*partition, &view.vector)
            })
        };
        let behind = || scope.partitions(self.identity.partitions).filter(is_behind);
        let is_on_peer = |partition| {
            let mut peers = self.peers.iter();
            peers.any(|peer| list.has_final_changes(partition, &peer.watermark(partition)))
        };
        let mut retrier = SHIPMENT_RETRY.start();
        while behind().next().is_some() {
            let has_caught_up = self.replicas.catch_up_for_client(scope, admission).await.is_ok();
            if has_caught_up && !behind().any(is_on_peer) {
                return;
            }
            let applied = wait_until(
                || self.partitions.subscribe_to_views(scope),
                || behind().next().is_none(),
            );
            retrier.pause_or(applied).await;
        }
    }

    /// Waits until this region is known to have issued a timestamp of at least `local_timestamp`.
    /// This confirms that the changes up to that timestamp exist in the region.
    ///
    /// Also queries the region's other nodes. This node sees timestamps only for the partitions
    /// that it holds, and sees them late if it is a follower.
    async fn wait_for_local_timestamp(&self, local_timestamp: Hlc, admission: Option<&Admission>) {
        let confirmed_locally = self.partitions.wait_for_local_timestamp(local_timestamp);
        let Some(router) = &self.router else {
            return confirmed_locally.await;
        };
        let confirmed_by_peers = async {
            let mut retrier = SHIPMENT_RETRY.start();
            // The reported timestamp is an inclusive bound.
            while local_timestamp > router.max_local_timestamp_on_peers().await {
                retrier.pause().await;
                if let Some(admission) = admission {
                    admission.throttle().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = confirmed_locally => {}
            () = confirmed_by_peers => {}
        }
    }

    /// Waits until a configuration change made by another region takes effect locally, so that the
    /// client can rely on it immediately in this region.
    pub async fn wait_for_configuration(
        &self,
        request: &Request,
        region: RegionId,
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let waiting = self.wait_for_session(PartitionScope::Partition(SYSTEM_PARTITION), session, None);
        if timeout_at(deadline, waiting).await.is_ok() {
            return Ok(());
        }
        Err(RequestError::TimedOut {
            reason: format!(
                "{region} changed the namespace configuration, but the change did not reach this \
                 region within {} ms: it will be replicated once the regions can communicate",
                request.timeout.as_millis()
            ),
            committed: Committed::Locally {
                version: None,
                session: self.encode_session(session),
            },
        })
    }

    /// Returns the regions whose changes in `token` have not all been applied on this node.
    pub(crate) fn missing_session_regions(
        &self,
        scope: PartitionScope,
        token: &SessionToken,
    ) -> Vec<RegionId> {
        let mut token = token.clone();
        self.peers.list().prune(&mut token);
        let partitions: Vec<_> = scope.partitions(self.identity.partitions).collect();
        let is_missing = |region: RegionId, timestamp| {
            partitions.iter().any(|partition| {
                self.partitions
                    .read(*partition, |view| view.applied_through(region) < timestamp)
            })
        };
        token
            .iter()
            .filter(|(region, timestamp)| {
                if *region == self.identity.region {
                    *timestamp > self.partitions.max_local_timestamp()
                        || partitions
                            .iter()
                            .any(|id| self.local_replica.is_missing_local_changes(*id))
                } else {
                    is_missing(*region, *timestamp)
                }
            })
            .map(|(region, _)| region)
            .collect()
    }

    /// Returns a session token that covers any local read made before the call.
    pub(crate) fn session_after_read(&self, scope: PartitionScope) -> Result<SessionToken, RequestError> {
        self.current_session(scope, CoveredAccess::Reads)
    }

    /// Returns a session token that covers the acknowledged writes. Needs no lookup in the store.
    pub fn session_after_write(&self, scope: PartitionScope) -> Result<SessionToken, RequestError> {
        self.current_session(scope, CoveredAccess::Writes)
    }

    fn current_session(
        &self,
        scope: PartitionScope,
        covered: CoveredAccess,
    ) -> Result<SessionToken, RequestError> {
        let mut token = SessionToken::default();
        for partition in scope.partitions(self.identity.partitions) {
            let is_writing = self.partitions.read(partition, |view| {
                merge_timestamps(&mut token, &view.timestamps);
                view.is_writing
            });
            inject_bug!(TokenFromTable, continue);
            // An entry is readable in the store slightly before it appears in the partition table.
            // The partition state is stored atomically with the rows, so it covers any earlier
            // read. Writes are acknowledged only after both are updated.
            if covered == CoveredAccess::Writes || !is_writing {
                continue;
            }
            if let Some(stored) = self
                .database
                .store
                .get(Family::Meta, &meta::partition_state(partition))?
            {
                let state = values::decode_partition_state(&stored)?;
                merge_timestamps(&mut token, &state.timestamps);
            }
        }
        self.peers.list().prune(&mut token);
        Ok(token)
    }

    /// Returns this region's changes that a completed read can have observed in each partition.
    /// Returns `None` if the request needs no footprint or a partition's state is unreadable.
    pub(crate) fn read_footprint(&self, request: &Request, scope: PartitionScope) -> Option<Footprint> {
        if !request.needs_footprint() || self.peers.is_empty() {
            return None;
        }
        let region = self.identity.region;
        let mut footprint = Footprint::default();
        for partition in scope.partitions(self.identity.partitions) {
            let token = self
                .session_after_read(PartitionScope::Partition(partition))
                .ok()?;
            let bound = token.timestamp(region);
            // Partitions without local changes share one entry, which identifies the serving region.
            footprint.observe((region, (bound > Hlc::ZERO).then_some(partition)), bound);
        }
        Some(footprint)
    }

    /// Returns whether the token's timestamps are within the allowed clock drift.
    pub fn is_plausible(&self, token: &SessionToken) -> bool {
        let now = self.clock.now();
        token
            .highest()
            .is_none_or(|timestamp| check_timestamp(now, timestamp).is_ok())
    }

    /// Advances the hybrid clock past `token`, so that the client's next write gets a greater
    /// timestamp.
    ///
    /// Call this only after [`Self::wait_for_session`]. Tokens are unsigned, and an unverified
    /// token must not move the clock.
    pub fn observe(&self, token: &SessionToken) {
        if let Some(timestamp) = token.highest() {
            self.hybrid_clock.observe(timestamp);
        }
    }
}

fn merge_timestamps(token: &mut SessionToken, timestamps: &BTreeMap<RegionId, Hlc>) {
    for (region, timestamp) in timestamps {
        token.observe(*region, *timestamp);
    }
}
