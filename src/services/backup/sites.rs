//! Maintains the replicated record of this node's [site](atoll_core::model::services::ownership), and renews the
//! claims of all engines on their external targets.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_cluster::tables::SystemTable;
use atoll_coordinator::IamRecords;
use atoll_core::config::NodeConfig;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{FeatureLevel, MemberState};
use atoll_core::model::services::ownership::{Mark, Site, SiteId, Tenure};
use atoll_runtime::env::Entropy;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, external};
use atoll_storage::DirectoryFingerprint;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backup::claim::Claim;
use crate::cdc::RegionLog;

pub(super) const SITES: SystemTable<SiteId, Site> =
    SystemTable::new("site:", |id: &SiteId| format!("{:016x}", id.0));
/// Interval between checks for new sites and for due renewals.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between marks. Any copy of a disk is outdated after this time.
const MARK_INTERVAL: Duration = Duration::from_secs(600);
/// Number of restarts that ownership survives while a target is unreachable.
const MARKS_MAX: usize = 256;
/// Number of reboots that ownership survives while a target is unreachable.
const SITES_PER_NODE_MAX: usize = 16;

/// The sites of the cluster. Belongs to the global engine.
pub struct Sites {
    pub(super) log: Arc<RegionLog>,
    iam: Arc<IamRecords>,
    pub(super) entropy: Arc<dyn Entropy>,
    /// This node's site, without marks and peers.
    pub(super) local: Site,
    pub(super) is_copy: bool,
    /// The initial tenure of a claim that a clone could have made as well.
    pub(super) provisional: Tenure,
    /// The last mark that this run has committed, and the time of the commit.
    mark: tokio::sync::Mutex<Option<(Mark, Instant)>>,
    pub(super) claims: Mutex<Vec<Weak<Claim>>>,
}

impl Sites {
    pub fn new(
        log: Arc<RegionLog>,
        iam: Arc<IamRecords>,
        entropy: Arc<dyn Entropy>,
        node: &NodeConfig,
        fingerprint: DirectoryFingerprint,
        quarantine: Duration,
    ) -> Self {
        let directory = fingerprint.directory.to_be_bytes();
        let hash = |more: &[u8]| DirectoryFingerprint::hash(&[node.id.as_str().as_bytes(), &directory, more]);
        let local = Site {
            id: SiteId(hash(&fingerprint.mount.to_be_bytes())),
            region: log.identity.region,
            node: node.id,
            directory: hash(node.quic_inside.to_string().as_bytes()),
            marks: Vec::new(),
            peers: [].into(),
        };
        Self {
            log,
            iam,
            entropy,
            local,
            is_copy: fingerprint.is_copy,
            provisional: Tenure::Provisional {
                remaining_ms: quarantine.as_millis() as u64,
            },
            mark: tokio::sync::Mutex::default(),
            claims: Mutex::default(),
        }
    }

    pub fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(POLL_INTERVAL);
        supervisor.spawn_periodic(Spec::new("sites"), schedule, Arc::clone(self), Self::refresh);
        supervisor.spawn_periodic(
            Spec::new("targets"),
            schedule,
            Arc::clone(self),
            Self::renew_claims,
        );
    }

    /// Returns whether the region is still joining, and therefore cannot record sites.
    pub(super) fn is_joining(&self) -> bool {
        self.log.peers.local_state() == Some(MemberState::Joining)
    }

    pub(super) fn active_level(&self) -> FeatureLevel {
        self.log.active_level()
    }

    async fn refresh(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        if self.log.peers.local_state() != Some(MemberState::Active) {
            return Ok(());
        }
        self.register().await.map(drop).map_err(external)
    }

    async fn renew_claims(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        self.claims.lock().retain(|claim| claim.strong_count() > 0);
        let claims: Vec<_> = self.claims.lock().iter().filter_map(Weak::upgrade).collect();
        let results = join_all(claims.into_iter().map(Claim::renew_if_due)).await;
        results.into_iter().collect::<Result<(), _>>().map_err(external)
    }

    /// Returns the records in the local replica, oldest first.
    pub(super) async fn stored(&self) -> Result<Vec<Site>, RequestError> {
        let reading = self.log.database.run(|store| SITES.all(store));
        let mut sites: Vec<Site> = reading.await??;
        sites.sort_by_key(Site::epoch);
        Ok(sites)
    }

    /// Returns all records that the region has committed, oldest first.
    pub(super) async fn committed(&self) -> Result<Vec<Site>, RequestError> {
        self.log.catch_up_with_system_records().await?;
        self.stored().await
    }

    /// Updates the record of this site if necessary, and returns its latest committed mark.
    pub(super) async fn register(&self) -> Result<Mark, RequestError> {
        let mut last = self.mark.lock().await;
        let current = last.filter(|(_, at)| at.elapsed() < MARK_INTERVAL);
        if let Some((mark, _)) = current {
            let sites = self.stored().await?;
            if sites.contains(&self.record(&sites, mark)) {
                return Ok(mark);
            }
        }
        let sites = self.committed().await?;
        let mark = Mark {
            run: last.map_or_else(|| self.entropy.next_u64(), |(mark, _)| mark.run),
            epoch: sites.last().map_or(0, Site::epoch) + 1,
        };
        let site = self.record(&sites, mark);
        let mut writes = vec![SITES.put(&site.id, &site)];
        writes.extend(
            sites
                .iter()
                .rev()
                .filter(|other| other.node == site.node && other.id != site.id)
                .skip(SITES_PER_NODE_MAX)
                .map(|other| SITES.delete(&other.id)),
        );
        self.iam.write_all(writes).await?;
        *last = Some((mark, Instant::now()));
        Ok(mark)
    }

    /// Returns the record that this site should have.
    fn record(&self, sites: &[Site], mark: Mark) -> Site {
        let stored = sites.iter().find(|site| site.id == self.local.id);
        let mut marks = stored.map(|site| site.marks.clone()).unwrap_or_default();
        marks.retain(|other| other.run != mark.run);
        marks.push(mark);
        marks.drain(..marks.len().saturating_sub(MARKS_MAX));
        let others = sites.iter().filter(|site| site.node != self.local.node);
        let newest: BTreeMap<_, _> = others.map(|site| (site.node, site.id)).collect();
        Site {
            marks,
            peers: newest.into_values().collect(),
            ..self.local
        }
    }
}
