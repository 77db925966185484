//! Chooses the member region that executes a proxied request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::query_readiness;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{Key, Namespace, RegionId};
use atoll_core::model::records::idempotency::{Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope};
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::request::{Action, Operation, Precondition, Request, Transaction, WriteRequest};
use atoll_runtime::admission::Admission;
use atoll_runtime::env::Connection;
use axum::http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::placements::{EngineRouter, Remote};
use crate::state::DataApi;

/// Regions within this margin of the lowest round-trip time count as equally near. The margin
/// exceeds the differences between the nodes of a region, so they normally choose the same member.
const LATENCY_MARGIN: Duration = Duration::from_millis(20);

/// Minimum interval between readiness checks of a region that has rejected a request.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The members whose latest response was a rejection, with the time of the last check. They rank
/// last, because a write whose idempotency key has been pinned cannot fail over.
#[derive(Default)]
pub(super) struct Rejections(Mutex<BTreeMap<(PlacementName, RegionId), Instant>>);

impl Rejections {
    pub(super) fn record(&self, member: (PlacementName, RegionId)) {
        self.0.lock().insert(member, Instant::now());
    }

    pub(super) fn clear(&self, member: (PlacementName, RegionId)) {
        self.0.lock().remove(&member);
    }
}

/// The lowest round-trip time observed for each region. Current values would cause oscillation,
/// because proxied traffic increases the latency of the preferred link.
#[derive(Default)]
pub(super) struct Latencies(Mutex<BTreeMap<RegionId, Duration>>);

impl Latencies {
    /// Orders regions by distance, keeping the order of equally near regions. Regions without a
    /// sample come last.
    fn rank(&self, mut samples: Vec<(RegionId, Option<Duration>)>) -> Vec<RegionId> {
        let mut lowest = self.0.lock();
        for (region, sample) in &mut samples {
            if let Some(sample) = sample {
                *sample = lowest.get(region).map_or(*sample, |known| (*known).min(*sample));
                lowest.insert(*region, *sample);
            }
        }
        let best = samples.iter().filter_map(|(_, sample)| *sample).min();
        let near = best.unwrap_or_default() + LATENCY_MARGIN;
        samples.sort_by_key(|(_, sample)| sample.unwrap_or(Duration::MAX).max(near));
        samples.into_iter().map(|(region, _)| region).collect()
    }
}

impl EngineRouter {
    /// Returns the connections to the responsive nodes of a region, best first.
    pub(super) fn connections(&self, region: RegionId) -> Vec<Arc<dyn Connection>> {
        let Some(global) = self.running(None) else {
            return Vec::new();
        };
        global.relay().connections(region)
    }

    /// Returns whether the peer's region rejects requests, and rechecks that in the background.
    fn is_rejecting(&self, name: PlacementName, connection: &Arc<dyn Connection>) -> bool {
        let member = (name, connection.peer().region);
        let mut rejections = self.rejections.0.lock();
        let Some((checked_at, placement)) = rejections.get_mut(&member).zip(self.definition(name)) else {
            return false;
        };
        if checked_at.elapsed() >= RECHECK_INTERVAL {
            *checked_at = Instant::now();
            let id = placement.id;
            let connection = Arc::clone(connection);
            let rejections = Arc::clone(&self.rejections);
            tokio::spawn(async move {
                if let Ok(true) = query_readiness(connection.as_ref(), id).await {
                    rejections.clear(member);
                }
            });
        }
        true
    }

    /// Orders the regions by preference. A region without leaders comes last, because it is
    /// resyncing or has lost its quorum.
    pub(super) fn rank(&self, remote: &Remote) -> Vec<RegionId> {
        let leads = |connection: &&Arc<dyn Connection>| {
            let link = self.global_peers.link(&connection.peer().into());
            link.is_some_and(|link| *link.leads() != LeadershipClaim::empty())
                && !self.is_rejecting(remote.placement, connection)
        };
        let sample = |region: &RegionId| {
            let connections = self.connections(*region);
            (
                *region,
                connections
                    .iter()
                    .filter(leads)
                    .map(|connection| connection.round_trip())
                    .min(),
            )
        };
        self.latencies.rank(remote.regions.iter().map(sample).collect())
    }
}

/// The idempotency key of a proxied write. Only a hash is stored, because clients may derive the
/// idempotency key from a record key.
pub(crate) struct PinKey(IdempotencyScope);

impl PinKey {
    pub(super) fn new(namespace: &Namespace, key: &HeaderValue) -> Self {
        let hash = blake3::hash(key.as_bytes()).to_hex();
        let mut stored = hash.as_str();
        inject_bug!(PinPlainKey, stored = key.to_str().unwrap_or(stored));
        Self(IdempotencyScope {
            namespace: namespace.clone(),
            key: IdempotencyKey::new(stored).expect("a hash is a valid idempotency key"),
        })
    }

    /// Durably pins the key to `region` in the global engine, as a secondary does (decision 0082).
    /// If an earlier attempt has already pinned the key, returns that attempt's region.
    pub(super) async fn pin(
        self,
        api: &DataApi,
        region: RegionId,
        admission: &Admission,
    ) -> Result<Option<RegionId>, RequestError> {
        let namespace = self.0.namespace.clone();
        let key = Key::new(self.0.key.as_str()).expect("a hash is a valid key");
        // The write only selects the partition, and is never executed.
        let write = WriteRequest::new(
            namespace.clone(),
            key,
            Precondition::None,
            Operation::AddCounter { amount: 0 },
        );
        let transaction = Transaction {
            writes: vec![write],
            idempotency: Some(Idempotency {
                scope: self.0,
                fingerprint: Fingerprint::from_parts(&[]),
                pin_to: Some(Box::new(region)),
            }),
            bucket: None,
        };
        let mut request = Request {
            consistency: Some(Consistency::LocalQuorum),
            timeout: api.settings.write_timeout,
            ..Request::new(namespace, Action::Write(transaction))
        };
        request.origin.region = Some(api.identity.region);
        let stored = Box::pin(api.executor.execute(&request, admission)).await.result;
        match stored.map(|output| output.value) {
            Ok(result) => {
                let written = result.into_written()?;
                Ok(written.pinned_region().filter(|_| written.is_repeat))
            }
            Err(error) => Err(RequestError::unavailable(format!(
                "{} cannot record the idempotency key ({error}): nothing was changed; try again, or use {region}",
                api.identity.region
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_region_is_preferred_despite_jitter_and_load() {
        let latencies = Latencies::default();
        for (milliseconds, expected) in [
            ([Some(200), Some(85), Some(80)], "de fr jp"),
            ([Some(200), Some(900), Some(75)], "de fr jp"),
            ([Some(200), None, Some(80)], "fr jp de"),
            ([None, None, None], "jp de fr"),
        ] {
            let regions = ["jp", "de", "fr"].map(|name| name.parse().unwrap());
            let samples = milliseconds.map(|sample| sample.map(Duration::from_millis));
            let ranked = latencies.rank(regions.into_iter().zip(samples).collect());
            assert!(
                ranked.iter().map(RegionId::as_str).eq(expected.split(' ')),
                "{ranked:?}"
            );
        }
    }
}
