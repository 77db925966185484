//! Session tokens: waits for the changes that a client has observed, and issues updated tokens
//! (decision 0015).
//!
//! A token holds one timestamp per region. A request waits until every partition that it touches
//! has applied all changes up to those timestamps.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::admission::Admission;
use crate::coordinator::local::LocalRegion;
use crate::coordinator::local_guarantees::SHIPMENT_TIMEOUT;
use crate::model::consensus::REGION_GROUP;
use crate::model::errors::RegionError;
use crate::model::hlc::{Hlc, check_timestamp};
use crate::model::ids::RegionId;
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionScope;
use crate::model::session::SessionToken;
use crate::ports::clock::Clock as _;
use crate::ports::store::Family;
use crate::topology::partition_table::PartitionView;
use crate::wire::keys::meta;
use crate::wire::session::TokenError;
use crate::wire::values;

impl LocalRegion {
    /// Encodes a session token in the text form used by clients.
    pub fn encode_session(&self, token: &SessionToken) -> String {
        URL_SAFE_NO_PAD.encode(self.tokens.encode(token))
    }

    /// Decodes a session token sent by a client.
    pub fn decode_session(&self, text: &str) -> Result<SessionToken, TokenError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError::Malformed)?;
        self.tokens.decode(&bytes)
    }

    /// Waits until this node has applied all changes covered by `token`.
    pub async fn wait_for_session(
        &self,
        scope: PartitionScope,
        token: &SessionToken,
        admission: Option<&Admission>,
    ) {
        if mutation::is_on(Mutation::IgnoreSession) {
            return;
        }
        let context = &self.parts.context;
        let local_timestamp = token.timestamp(context.identity.region);
        // The session's local changes may have been written on another node of the region.
        while local_timestamp > Hlc::ZERO && self.catch_up_for_client(scope, admission).await.is_err() {
            tokio::time::sleep(SHIPMENT_TIMEOUT).await;
        }
        // Local changes are now present, unless the token is forged or comes from an incarnation
        // whose last changes were lost.
        self.wait_for_local_timestamp(local_timestamp, admission).await;
        // After a rollback, a newer write can satisfy the timestamp check above before the
        // session's own write has been recovered.
        let is_recovering = |partition| context.local_replica.is_missing_local_changes(partition);
        while local_timestamp > Hlc::ZERO && self.partitions_of(scope).any(is_recovering) {
            tokio::time::sleep(SHIPMENT_TIMEOUT).await;
        }
        let covered = async {
            for partition in self.partitions_of(scope) {
                let is_covered = |view: &PartitionView| {
                    // Stop waiting for a partition held elsewhere, because the caller will forward
                    // the request. The configuration partition is on every node.
                    (view.is_elsewhere && partition != REGION_GROUP)
                        || view.covers(token, context.identity.region)
                };
                context.partitions.wait_until(partition, is_covered).await;
            }
        };
        if self.parts.groups.is_none() {
            return covered.await;
        }
        // The region's leaders may already have the changes. Querying them is faster than waiting
        // for them to notify this node.
        let catch_up = async {
            // On failure, the changes still arrive through normal replication.
            let _ = self.catch_up_for_client(scope, admission).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = covered => {}
            () = catch_up => {}
        }
    }

    /// Waits until this region is known to have issued a timestamp of at least `local_timestamp`.
    /// This confirms that the changes up to that timestamp exist in the region.
    ///
    /// Also queries the region's other nodes. This node sees timestamps only for the partitions
    /// that it holds, and sees them late if it is a follower.
    async fn wait_for_local_timestamp(&self, local_timestamp: Hlc, admission: Option<&Admission>) {
        let confirmed_locally = self
            .parts
            .context
            .partitions
            .wait_for_local_timestamp(local_timestamp);
        let Some(groups) = &self.parts.groups else {
            return confirmed_locally.await;
        };
        let confirmed_by_peers = async {
            // The reported timestamp is an inclusive bound.
            while local_timestamp > groups.max_local_timestamp_on_peers().await {
                tokio::time::sleep(SHIPMENT_TIMEOUT).await;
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

    /// Returns the regions whose changes in `token` have not all been applied on this node.
    pub fn missing_session_regions(&self, scope: PartitionScope, token: &SessionToken) -> Vec<RegionId> {
        let context = &self.parts.context;
        let partitions: Vec<_> = self.partitions_of(scope).collect();
        let is_missing = |region: RegionId, timestamp| {
            partitions.iter().any(|partition| {
                context
                    .partitions
                    .read(*partition, |view| view.applied_through(region) < timestamp)
            })
        };
        token
            .iter()
            .filter(|(region, timestamp)| match *region == context.identity.region {
                true => {
                    *timestamp > context.partitions.max_local_timestamp()
                        || partitions
                            .iter()
                            .any(|id| context.local_replica.is_missing_local_changes(*id))
                }
                false => is_missing(*region, *timestamp),
            })
            .map(|(region, _)| region)
            .collect()
    }

    /// Returns a session token that covers any local read made before the call. Set `has_written`
    /// for write-only requests, which lets this method skip a lookup in the store.
    pub fn current_session(
        &self,
        scope: PartitionScope,
        has_written: bool,
    ) -> Result<SessionToken, RegionError> {
        let mut token = SessionToken::default();
        let context = &self.parts.context;
        for partition in self.partitions_of(scope) {
            let is_writing = context.partitions.read(partition, |view| {
                merge_timestamps(&mut token, &view.timestamps);
                view.is_writing
            });
            // An entry is readable in the store slightly before it appears in the partition table.
            // The partition state is stored atomically with the rows, so it covers any earlier
            // read. Writes are acknowledged only after both are updated.
            if has_written || !is_writing || mutation::is_on(Mutation::TokenFromTable) {
                continue;
            }
            if let Some(stored) = context
                .database
                .store
                .get(Family::Meta, &meta::partition_state(partition))?
            {
                let state = values::decode_partition_state(&stored)?;
                merge_timestamps(&mut token, &state.timestamps);
            }
        }
        Ok(token)
    }

    /// Returns whether the token's timestamps are within the allowed clock drift.
    pub fn is_plausible(&self, token: &SessionToken) -> bool {
        let now = self.parts.context.clock.now();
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
            self.parts.context.hybrid_clock.observe(timestamp);
        }
    }
}

fn merge_timestamps(token: &mut SessionToken, timestamps: &BTreeMap<RegionId, Hlc>) {
    for (region, timestamp) in timestamps {
        token.observe(*region, *timestamp);
    }
}
