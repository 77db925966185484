//! Elections that keep regions from creating the same namespace or bucket concurrently (decision
//! 0065).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{NodeIdentity, PartitionTable, PartitionView, PeerRegions};
use atoll_cluster::tables::name_claim_record;
use atoll_core::format::{agreement, codec};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{Epoch, MemberState};
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::{Clock as _, ClusterClock};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::cluster::Agreement;
use crate::cluster::agreement::{AgreementOutcome, Decision};
use crate::namespaces::settings_store::{SettingsStore, name_taken};
use crate::request::execution::Execute;
use crate::routing::ClusterRegions;

/// Time after which a reserved bucket name becomes available again if no bucket was created. Much
/// longer than the usual request timeout plus replication lag.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of reservations that a node times, in about 100 KB. Discarding a timer only
/// extends its reservation.
const TIMERS_MAX: usize = 1024;

/// A proposed arbiter, and the epoch in which that region joined.
pub type ArbiterCandidate = (RegionId, Option<Epoch>);

/// The right to create a bucket whose name is unique among all tenants.
#[derive(Serialize, Deserialize)]
pub struct BucketNameReservation {
    bucket: Namespace,
    /// Timestamp of the name's claim record when the reservation was made. Creating the bucket
    /// updates that record, which ends the reservation.
    claimed_at: Hlc,
    /// Read only by version 1.0. Later versions use monotonic time.
    expires_at: WallTime,
}

/// The times at which this node first read the reservations of other tenants, by subject and
/// instance. A timeout that starts then is independent of wall clocks (decision 0134).
#[derive(Default)]
pub struct ReservationTimers(Mutex<VecDeque<(String, u64, Instant)>>);

impl ReservationTimers {
    /// Returns whether the reservation that `decision` chose has timed out. The first call starts
    /// the timer.
    fn has_expired(&self, decision: Decision<'_>) -> bool {
        let mut timers = self.0.lock();
        for (subject, instance, since) in &*timers {
            if subject == decision.subject && *instance == decision.instance {
                return since.elapsed() >= RESERVATION_TIMEOUT;
            }
        }
        timers.truncate(TIMERS_MAX - 1);
        timers.push_front((decision.subject.to_owned(), decision.instance, Instant::now()));
        false
    }
}

/// Elects the region that assigns a first home region, and the tenant that gets a bucket name.
pub struct ArbiterElections {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub regions: Arc<ClusterRegions>,
    pub settings_store: Arc<SettingsStore>,
    pub agreement: Arc<Agreement>,
    pub reservation_timers: Arc<ReservationTimers>,
}

impl ArbiterElections {
    /// Returns the only region that may assign a home region to a namespace that has none. That is
    /// this region, unless another region was elected first or has become the home in the meantime.
    pub async fn elect_arbiter(
        &self,
        namespace: &Namespace,
        executor: &dyn Execute,
        deadline: Instant,
    ) -> Result<RegionId, RequestError> {
        let local = self.identity.region;
        let voters = self.regions.all();
        if voters == [local] {
            return Ok(local);
        }
        // Each version of the home setting has its own election, because a home can be removed.
        // The versions of different generations are unrelated.
        let namespace = &self.namespaces.settings_name(namespace);
        let version = self.namespaces.home_version(namespace);
        // An election for the version that assigned a home would supersede the election that other
        // nodes are still completing.
        if let Some(home) = self.namespaces.read(namespace, |config| config.home_region) {
            return Ok(home);
        }
        let mut subject = agreement::home_subject(namespace);
        let list = Arc::clone(self.peers.list());
        let joined = |region| list.entry(&region).map(|entry| entry.joined);
        // The epoch distinguishes a readmitted region from its former membership.
        let candidate: ArbiterCandidate = (local, joined(local));
        loop {
            let decision = Decision {
                subject: &subject,
                instance: version.map_or(0, |version| version.hlc.0),
                voters: &voters,
            };
            let Ok((arbiter, epoch)) = self.decide(decision, &candidate, executor, deadline).await? else {
                return Err(outdated_error());
            };
            if list.state(&arbiter) != Some(MemberState::Removed) && joined(arbiter) <= epoch {
                return Ok(arbiter);
            }
            // The winner has left the cluster. A successor is safe only once any home that the
            // winner assigned has arrived here, where it fails the precondition of a second one.
            let has_final_changes =
                |view: &PartitionView| list.has_final_changes(SYSTEM_PARTITION, &view.vector);
            if !self.partitions.read(SYSTEM_PARTITION, has_final_changes) {
                return Err(outdated_error());
            }
            subject = format!(
                "{}:after:{arbiter}@{}",
                agreement::home_subject(namespace),
                epoch.unwrap_or(Epoch::FIRST)
            );
        }
    }

    /// Reserves a bucket's name among all tenants.
    ///
    /// # Errors
    /// Fails with `Conflict` if another tenant is creating a bucket with that name.
    pub(crate) async fn reserve_name(
        &self,
        bucket: &Namespace,
        executor: &dyn Execute,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let voters = self.regions.all();
        if voters == [self.identity.region] {
            return Ok(());
        }
        let claim = self.settings_store.read(&name_claim_record(bucket))?;
        let claimed_at = claim.map_or(Hlc::ZERO, |claim| claim.version.hlc);
        let mut decision = Decision {
            subject: &format!("name:{}", bucket.unqualified_name()),
            instance: 0,
            voters: &voters,
        };
        let mut proposed = BucketNameReservation {
            bucket: bucket.clone(),
            claimed_at,
            expires_at: self.clock.now().plus(RESERVATION_TIMEOUT),
        };
        // Whether the current instance is known to have been decided during this call.
        let mut is_fresh = false;
        loop {
            let chosen = match self.decide(decision, &proposed, executor, deadline).await? {
                Ok(chosen) => chosen,
                Err(later) => {
                    decision.instance = later;
                    continue;
                }
            };
            if chosen.claimed_at >= claimed_at {
                if chosen.bucket == *bucket {
                    if is_fresh || chosen.expires_at == proposed.expires_at {
                        return Ok(());
                    }
                    // Renews the reservation of an earlier request, which may be about to expire.
                    proposed.claimed_at = chosen.claimed_at;
                } else if !self.reservation_timers.has_expired(decision) {
                    return Err(name_taken());
                }
            }
            decision.instance = decision.instance.saturating_add(1);
            is_fresh = true;
        }
    }

    /// Returns the chosen value, or the later instance that has superseded `decision`.
    async fn decide<T: Serialize + DeserializeOwned + Sync>(
        &self,
        decision: Decision<'_>,
        proposed: &T,
        executor: &dyn Execute,
        deadline: Instant,
    ) -> Result<Result<T, u64>, RequestError> {
        let proposed = Bytes::from(codec::encode(proposed));
        let deciding = Box::pin(self.agreement.decide(decision, proposed, executor, deadline));
        let outcome = deciding.await.map_err(|error| {
            RequestError::unavailable(format!(
                "{error}: nothing was changed; try again when a majority of regions is reachable, \
                 or evict a region that is permanently lost. A region that has restarted may be waiting \
                 for the unreachable regions: see `atoll region resume-homes --help`"
            ))
        })?;
        match outcome {
            AgreementOutcome::Chosen(value) => codec::decode("an election result", &value)
                .map(Ok)
                .map_err(|error| RequestError::Internal(error.to_string())),
            AgreementOutcome::Superseded(instance) => Ok(Err(instance)),
        }
    }
}

fn outdated_error() -> RequestError {
    RequestError::unavailable(
        "this region has not received the namespace's latest configuration: nothing was changed; \
         try again",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reservation_expires_a_timeout_after_it_is_first_read() {
        let timers = ReservationTimers::default();
        let has_expired = |subject: &str, instance: u64| {
            timers.has_expired(Decision {
                subject,
                instance,
                voters: &[],
            })
        };
        for expected in [false, false, true, true] {
            assert_eq!(has_expired("name:photos", 0), expected);
            tokio::time::advance(RESERVATION_TIMEOUT / 2).await;
        }
        assert!(!has_expired("name:photos", 1), "a renewal has its own timer");
        assert!(!has_expired("name:videos", 0));
    }
}
