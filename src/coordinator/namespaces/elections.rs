//! Elections that keep regions from creating the same namespace or bucket concurrently (decision
//! 0065).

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

/// The highest value that `max_clock_drift_ms` can have in any region.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(60);

/// A proposed arbiter, and the epoch in which that region joined.
pub type ArbiterCandidate = (RegionId, Option<Epoch>);

/// The right to create a bucket whose name is unique among all tenants.
#[derive(Serialize, Deserialize)]
pub struct BucketNameReservation {
    bucket: Namespace,
    /// Timestamp of the name's claim record when the reservation was made. Creating the bucket
    /// updates that record, which ends the reservation.
    claimed_at: Hlc,
    expires_at: WallTime,
}

impl BucketNameReservation {
    /// Returns whether the reservation has timed out. An expiration time that is too far ahead stems
    /// from a fast clock, and must not block the name until it is reached.
    fn is_expired(&self, now: WallTime) -> bool {
        let latest = now.plus(RESERVATION_TIMEOUT + CLOCK_DRIFT_MAX);
        self.expires_at <= now || self.expires_at > latest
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
        let is_active = |reservation: &BucketNameReservation| {
            reservation.claimed_at >= claimed_at && !reservation.is_expired(self.clock.now())
        };
        loop {
            // Each attempt reads the clock, because a jump makes an earlier proposal expire.
            let proposed = BucketNameReservation {
                bucket: bucket.clone(),
                claimed_at,
                expires_at: self.clock.now().plus(RESERVATION_TIMEOUT),
            };
            decision.instance = match self.decide(decision, &proposed, executor, deadline).await? {
                Ok(chosen) if !is_active(&chosen) => decision.instance.saturating_add(1),
                Ok(chosen) if chosen.bucket == *bucket => return Ok(()),
                Ok(_) => return Err(name_taken()),
                Err(later) => later,
            };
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

    #[test]
    fn reservation_made_by_a_fast_clock_is_expired() {
        let reserved_at = WallTime::from_millis(10_000_000);
        let reservation = BucketNameReservation {
            bucket: "photos".parse().unwrap(),
            claimed_at: Hlc::ZERO,
            expires_at: reserved_at.plus(RESERVATION_TIMEOUT),
        };
        assert!(!reservation.is_expired(reserved_at));
        assert!(!reservation.is_expired(reserved_at.minus(CLOCK_DRIFT_MAX)));
        assert!(reservation.is_expired(reserved_at.minus(2 * CLOCK_DRIFT_MAX)));
        assert!(reservation.is_expired(reservation.expires_at));
    }
}
