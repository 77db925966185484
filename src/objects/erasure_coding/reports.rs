//! Collects the storage reports of the region's nodes. Large regions reuse recent reports, so that
//! writing or repairing a pack does not query every node (decision 0152).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::model::cluster::poll_spacing;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{DiskState, ScanProgress, StorageReport};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::erasure_coding::region::PackRegion;
use crate::erasure_coding::scan_state::{SCAN_WAIT, ScanEpoch, Scanner};

/// Time for a response after a node has stopped waiting for its scans.
const RESPONSE_TIME: Duration = Duration::from_secs(1);

/// A node's part of the result of [`PackRegion::refreshed_reports`].
pub struct RefreshedReport {
    /// `None` if the node does not respond.
    pub report: Option<StorageReport>,
    /// The state of the scans behind the report. `None` for an unreachable node or Atoll 1.0.
    pub scan: Option<ScanProgress>,
}

/// The latest report of each reachable node, with the time of its arrival.
#[derive(Default)]
pub(crate) struct ReportCache(Mutex<BTreeMap<NodeId, (Instant, StorageReport)>>);

impl ReportCache {
    /// Returns a report that is younger than `max_age`, or else the result of `query`. Outages are
    /// not cached, because an outdated outage could start a needless repair.
    async fn get(
        &self,
        node: NodeId,
        max_age: Duration,
        query: impl Future<Output = Option<StorageReport>>,
    ) -> Option<StorageReport> {
        if let Some(report) = self.cached(node, max_age) {
            return Some(report);
        }
        self.0.lock().remove(&node);
        let report = query.await?;
        if report.disks.iter().any(|disk| disk.state != DiskState::Failed) {
            self.0.lock().insert(node, (Instant::now(), report.clone()));
        }
        Some(report)
    }

    fn cached(&self, node: NodeId, max_age: Duration) -> Option<StorageReport> {
        let reports = self.0.lock();
        let (received_at, report) = reports.get(&node)?;
        (received_at.elapsed() < max_age).then(|| report.clone())
    }
}

impl PackRegion {
    /// Returns the report of each member of the region, or `None` for a node that does not respond.
    pub async fn reports(&self) -> Vec<(NodeId, Option<StorageReport>)> {
        self.reports_within(Duration::ZERO).await
    }

    /// Like [`Self::reports`], but first makes the reachable nodes run the scans that their reports
    /// are missing, and waits briefly for the scans.
    pub async fn refreshed_reports(&self) -> Vec<(NodeId, RefreshedReport)> {
        let reachable = &self.reachable();
        let calls = broadcast(self.reporting_nodes(), |node| async move {
            if !reachable.contains(&node) {
                return RefreshedReport {
                    report: None,
                    scan: None,
                };
            }
            let scan = self.request_scans(node).await;
            // A node that restarts loses its totals, so this does not wait for the other nodes.
            let report = self.report_of(node, Duration::ZERO).await;
            RefreshedReport { report, scan }
        });
        calls.all().await
    }

    async fn request_scans(&self, node: NodeId) -> Option<ScanProgress> {
        if !self.is_upgraded(node) {
            return None;
        }
        let call = Box::pin(self.call(node, calls::RefreshStorageReport));
        match timeout(SCAN_WAIT + RESPONSE_TIME, call).await {
            Ok(Ok(progress)) => Some(progress),
            _ => Some(ScanProgress::Pending),
        }
    }

    /// Serves [`calls::RefreshStorageReport`] for this engine and its placements.
    pub(super) async fn refresh_local_report(&self) -> ScanProgress {
        let mut engines = vec![Arc::clone(&self.stats)];
        for (_, placement) in self.stats.placements.running() {
            engines.push(placement);
        }
        let refreshes: Vec<_> = engines.iter().map(|stats| stats.scans.refresh()).collect();
        let results = join_all(refreshes).await;
        results.into_iter().fold(ScanProgress::Complete, Ord::min)
    }

    /// Returns the epoch for a scan of the catalog, or `None` if this node has no packs to scan.
    pub(super) fn start_catalog_scan(&self, scanner: Scanner) -> Option<ScanEpoch> {
        let scans = &self.stats.scans;
        let epoch = scans.epoch();
        // The catalog also appears empty until it has arrived.
        let is_catalog_known = self.groups.has_replica(SYSTEM_PARTITION) || !self.is_member();
        if self.should_scan_catalog() {
            return Some(epoch);
        }
        if is_catalog_known {
            scans.finish(scanner, epoch, ScanProgress::Complete);
        }
        None
    }

    /// Like [`Self::reports`], but the reports of a large region can be a few seconds old.
    pub(crate) async fn recent_reports(&self) -> Vec<(NodeId, Option<StorageReport>)> {
        self.reports_within(poll_spacing(self.reachable().len())).await
    }

    async fn reports_within(&self, max_age: Duration) -> Vec<(NodeId, Option<StorageReport>)> {
        let reachable = &self.reachable();
        let cache = &self.report_cache;
        cache.0.lock().retain(|node, _| reachable.contains(node));
        let calls = broadcast(self.reporting_nodes(), |node| async move {
            if !reachable.contains(&node) {
                return None;
            }
            self.report_of(node, max_age).await
        });
        calls.all().await
    }

    async fn report_of(&self, node: NodeId, max_age: Duration) -> Option<StorageReport> {
        let query = async move { Box::pin(self.call(node, calls::GetStorageReport)).await.ok() };
        self.report_cache.get(node, max_age, query).await
    }

    /// Returns the members of the region, including unreachable nodes.
    fn reporting_nodes(&self) -> Vec<NodeId> {
        let members = self.raft.as_ref().map(|raft| raft.router.region_nodes());
        members.unwrap_or_else(|| vec![self.identity.node])
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use atoll_core::model::objects::{DiskReport, Tier};

    use super::*;

    #[tokio::test]
    async fn only_recent_reports_of_working_nodes_are_reused() {
        let node: NodeId = "us-1".parse().unwrap();
        let hour = Duration::from_secs(3600);
        for (state, max_age, is_reused) in [
            (DiskState::Healthy, hour, true),
            (DiskState::Healthy, Duration::ZERO, false),
            (DiskState::Failed, hour, false),
        ] {
            let mut report = StorageReport::default();
            report.disks.push(DiskReport {
                path: "/data".to_owned(),
                class: Tier::Hot,
                state,
                total_bytes: 2,
                available_bytes: 1,
                error: None,
            });
            let cache = ReportCache::default();
            assert!(cache.get(node, max_age, ready(Some(report))).await.is_some());
            assert_eq!(cache.get(node, max_age, ready(None)).await.is_some(), is_reused);
        }
    }
}
