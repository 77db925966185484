//! Tests that a scrub never reports an unreadable partition as healthy.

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
