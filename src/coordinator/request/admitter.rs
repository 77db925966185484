//! Admission of requests from clients, peers and background jobs.

use std::sync::Arc;

use atoll_cluster::health::HealthMonitor;
use atoll_cluster::metadata::{ClusterCatalogs, KeyUsage};
use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_core::model::{RequestError, Shedding};
use atoll_runtime::admission::{Admission, Admissions, Budget, NotAdmitted};
use atoll_runtime::env::{Clock as _, ClusterClock};

/// Admits requests according to the node's load, health and membership.
pub struct Admitter {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub cluster: Arc<ClusterCatalogs>,
    pub groups: Arc<GroupTable>,
    pub admissions: Arc<Admissions>,
    pub health: Arc<HealthMonitor>,
}

impl Admitter {
    /// Admits a request whose buffered body is `body_bytes` long. If `usage` is given, the request
    /// also counts against that client's resource limits.
    pub fn admit(&self, body_bytes: usize, usage: Option<&Arc<KeyUsage>>) -> Result<Admission, RequestError> {
        self.admit_unless(self.groups.exclusion(), body_bytes, usage)
    }

    /// Like [`Self::admit`], for a client's request to the data API or the S3 API. Also fails if this
    /// node or its region was removed from the cluster, even if a placement engine still needs the
    /// node. The node then no longer receives changes to settings and access keys.
    pub fn admit_client(
        &self,
        body_bytes: usize,
        usage: Option<&Arc<KeyUsage>>,
    ) -> Result<Admission, RequestError> {
        let exclusion = self
            .region_exclusion()
            .or_else(|| self.cluster.groups.exclusion())
            .or_else(|| self.groups.exclusion());
        self.admit_unless(exclusion, body_bytes, usage)
    }

    /// Returns an error message if this region was evicted or has been decommissioned.
    fn region_exclusion(&self) -> Option<String> {
        let list = self.cluster.peers.list();
        let region = &self.identity.region;
        if !list.is_fenced(region) {
            return None;
        }
        let status = list.exclusion(region)?;
        Some(format!("{status}; nothing was changed, so use another region"))
    }

    fn admit_unless(
        &self,
        exclusion: Option<String>,
        body_bytes: usize,
        usage: Option<&Arc<KeyUsage>>,
    ) -> Result<Admission, RequestError> {
        let share = usage.and_then(|usage| usage.share());
        let admitted = self.admissions.admit_to_share(share, body_bytes, exclusion);
        if admitted.is_err()
            && let Some(usage) = usage
            && share.is_some_and(|share| share.is_exhausted(Budget::Requests))
        {
            usage.log_rejection(NotAdmitted::Key, self.clock.tick());
        }
        admitted
    }

    /// Returns `Some` if a low-priority request must be shed to free capacity for other requests,
    /// and counts the rejection.
    pub fn shed_low_priority(&self) -> Option<Shedding> {
        self.health.shed_low_priority()
    }

    /// Admits a request regardless of load. Fails only if this node was removed from its region.
    pub fn admit_unlimited(&self) -> Result<Admission, RequestError> {
        Admissions::default().admit(0, self.groups.expelled())
    }
}
