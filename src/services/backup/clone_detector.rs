//! Infers from the owners of the external targets whether this cluster is a clone
//! (decision 0137).

use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::BackupConfig;
use atoll_core::inject_bug;
use atoll_core::model::services::ownership::{Relation, TargetOwner, relation};
use atoll_runtime::env::{Clock as _, ClusterClock};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::backup::claim::{self, LEASE};
use crate::backup::io::BackupIo;
use crate::backup::service::BackupService;
use crate::backup::sites::Sites;
use crate::backup::target::Target;

/// Time limit for reading an `owner` file. Leaves most of a delivery's timeout for the delivery.
const READ_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Default)]
struct Findings {
    /// Whether this cluster has owned a target. A running process cannot become a clone.
    is_original: bool,
    /// The most recently read `owner` files, each with the time when it was first read.
    owners: Vec<(TargetOwner, Instant)>,
}

/// Protects sinks, which have no `owner` file. Works on any node, and never writes to a target.
pub(crate) struct CloneDetector {
    sites: Arc<Sites>,
    io: Arc<dyn BackupIo>,
    clock: Arc<ClusterClock>,
    started_at: Instant,
    /// The backups that any region writes.
    backups: Vec<BackupConfig>,
    findings: Mutex<Findings>,
}

impl CloneDetector {
    pub(crate) fn new(service: &BackupService) -> Self {
        let mut backups = service.configs.clone();
        backups.retain(|config| config.region.is_some());
        Self {
            sites: Arc::clone(&service.sites),
            io: Arc::clone(&service.io),
            clock: Arc::clone(&service.clock),
            started_at: Instant::now(),
            backups,
            findings: Mutex::default(),
        }
    }

    /// Returns whether another cluster owns a target, and this cluster owns none.
    /// Unreachable targets are no evidence, so that their outage does not spread.
    pub(crate) async fn is_suspected_clone(&self) -> bool {
        inject_bug!(DeliverFromClone | OmitDeliveryTimestamp, return false);
        if self.findings.lock().is_original {
            return false;
        }
        let targets = self.targets().await;
        let mut reads = Vec::new();
        for target in &targets {
            reads.push(read_owner(target));
        }
        let owners = join_all(reads).await;
        let sites = self.sites.stored().await.unwrap_or_default();
        let mut findings = self.findings.lock();
        let mut current = Vec::new();
        for owner in owners.into_iter().flatten() {
            let known = findings.owners.iter().find(|(known, _)| *known == owner);
            let since = known.map_or_else(Instant::now, |(_, since)| *since);
            findings.is_original |= match relation(&owner, &self.sites.local, &sites) {
                Relation::Member | Relation::RemoteMember => true,
                Relation::SameDirectory => since.elapsed() >= LEASE,
                Relation::Unknown | Relation::Outdated => false,
            };
            current.push((owner, since));
        }
        if !current.is_empty() || targets.is_empty() {
            findings.owners = current;
        }
        !findings.is_original && !findings.owners.is_empty()
    }

    /// Returns `false` for the backup of an unreachable region, whose recent history is missing even
    /// in the original cluster. A node that has just started may not be connected yet.
    fn is_evidence(&self, config: &BackupConfig) -> bool {
        let peers = &self.sites.log.peers;
        let Some(writer) = config.region.and_then(|region| peers.region(&region)) else {
            return config.region == Some(self.sites.local.region);
        };
        self.started_at.elapsed() < LEASE || writer.is_reachable(self.clock.tick(), peers.timeout_ms())
    }

    async fn targets(&self) -> Vec<Target> {
        let claims = self.sites.claims.lock().clone();
        let mut targets: Vec<Target> = claims
            .iter()
            .filter_map(|claim| claim.upgrade()?.cold_store())
            .collect();
        for config in &self.backups {
            if self.is_evidence(config)
                && let Ok(Ok(target)) = timeout(READ_TIMEOUT, Target::open(&self.io, &config.target)).await
            {
                targets.push(target);
            }
        }
        targets
    }
}

/// Returns `None` if the target has no owner or cannot be read.
async fn read_owner(target: &Target) -> Option<TargetOwner> {
    let (owner, _) = timeout(READ_TIMEOUT, claim::read(target)).await.ok()?.ok()?;
    owner
}
