//! Tests that leader workers follow changes of leadership.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::GroupTable;
use atoll_core::model::ids::PartitionCount;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::jobs::{LeaderWorker, OnLeader};

#[derive(Clone)]
struct Probe {
    groups: Arc<GroupTable>,
    is_enabled: bool,
    calls: UnboundedSender<&'static str>,
}

impl LeaderWorker for Probe {
    fn groups(&self) -> &GroupTable {
        &self.groups
    }

    fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    async fn prepare(&mut self, _: &Activity) -> Result<(), Failure> {
        self.calls.send("prepare").unwrap();
        Ok(())
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        self.calls.send("lead").unwrap();
        Ok(Next::Scheduled)
    }

    fn stand_by(&mut self, _: &Activity) -> Next {
        self.calls.send("stand by").unwrap();
        Next::Scheduled
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_enabled_leader_leads() {
    for (is_enabled, as_leader) in [(true, "lead"), (false, "stand by")] {
        let groups = Arc::new(GroupTable::new(
            "us-1".parse().unwrap(),
            PartitionCount::new(2).unwrap(),
        ));
        let (calls, mut received) = unbounded_channel();
        let probe = Probe {
            groups: Arc::clone(&groups),
            is_enabled,
            calls,
        };
        let supervisor = Supervisor::root("us-1");
        let schedule = Schedule::every(Duration::from_secs(1));
        supervisor.spawn_worker(Spec::new("probe"), schedule, move || OnLeader(probe.clone()));
        for (is_serving, expected) in [(false, "stand by"), (true, as_leader), (false, "stand by")] {
            groups.update(SYSTEM_PARTITION, |view| view.is_serving = is_serving);
            assert_eq!(received.recv().await, Some("prepare"));
            assert_eq!(received.recv().await, Some(expected));
        }
    }
}
