//! Admission of requests from clients, peers and background jobs.

use std::sync::Arc;

use crate::admission::pools::Budget;
use crate::admission::{Admission, Admissions, NotAdmitted};
use crate::catalog::key_usage::KeyUsage;
use crate::health::monitor::HealthMonitor;
use crate::model::errors::{RequestError, Shedding};
use crate::ports::clock::{Clock as _, ClusterClock};
use crate::topology::group_table::GroupTable;

/// Admits requests according to the node's load, health and membership.
pub(crate) struct Admitter {
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) admissions: Arc<Admissions>,
    pub(crate) health: Arc<HealthMonitor>,
}

impl Admitter {
    /// Admits a request whose buffered body is `body_bytes` long. If `usage` is given, the request
    /// also counts against that client's resource limits.
    pub(crate) fn admit(
        &self,
        body_bytes: usize,
        usage: Option<&Arc<KeyUsage>>,
    ) -> Result<Admission, RequestError> {
        let (share, expelled) = (usage.and_then(|usage| usage.share()), self.groups.expelled());
        let admitted = self.admissions.admit_to_share(share, body_bytes, expelled);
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
    pub(crate) fn shed_low_priority(&self) -> Option<Shedding> {
        self.health.shed_low_priority()
    }

    /// Admits a request regardless of load. Fails only if this node was removed from its region.
    pub(crate) fn admit_unlimited(&self) -> Result<Admission, RequestError> {
        Admissions::default().admit(0, self.groups.expelled())
    }
}
