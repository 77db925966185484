//! Tests that a scrub never reports an unreadable partition as healthy, and survives restarts.

use std::time::Duration;

use crate::node::test_cluster::TestCluster;
use crate::ports::store::StoreError;

#[tokio::test(start_paused = true)]
async fn read_errors_are_reported_and_disk_errors_count_as_corruption() {
    let bad_sector = StoreError::Engine {
        path: "data".into(),
        detail: "Input/output error".to_owned(),
    };
    for (error, corrupt) in [(bad_sector, 4), (StoreError::TooManyViews { open: 16 }, 0)] {
        let node = TestCluster::single_node().start_isolated().await;
        node.disk.store.set_view_error(Some(error.clone()));
        node.coordinator().replication_admin.start_scrub(None).unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        let report = node.coordinator().replication_admin.scrub();
        assert_eq!(
            (report.unreadable.len(), report.corrupt.len()),
            (4, corrupt),
            "{error}"
        );
        assert!(
            report
                .unreadable
                .values()
                .all(|reason| reason.contains(&error.to_string()))
        );

        // The retry happens long before the next scheduled scrub.
        node.disk.store.set_view_error(None);
        tokio::time::sleep(Duration::from_secs(30)).await;
        let report = node.coordinator().replication_admin.scrub();
        assert_eq!((report.unreadable.len(), report.corrupt.len()), (0, 0), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_scrubber_continues_its_round() {
    let cluster = TestCluster::single_node().tables("[storage]\nscrub_interval_ms = 40000");
    let node = cluster.start_isolated().await;
    let handles = node.handles();
    for _ in 0..3 {
        assert!(handles.scrub.progress().ended_at.is_none());
        assert!(handles.workers.inject_panic("maintenance/scrubber"));
        tokio::time::sleep(Duration::from_secs(14)).await;
    }
    assert!(handles.scrub.progress().ended_at.is_some());
}
