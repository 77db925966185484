//! Tests, over QUIC, that a node with a hung disk loses its leaderships even though it keeps
//! sending heartbeats.

use std::sync::mpsc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::model::health::RegionState;
use crate::model::ids::{Key, PartitionId};
use crate::model::placement::partition_of;
use crate::node::partial_test::World;
use crate::ports::store::{Durability, WriteSet};

/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until one of `nodes` leads `partition` and returns its index.
async fn leader_among(world: &World, nodes: &[usize], partition: PartitionId) -> usize {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let leads = |index: &usize| world.context(*index).groups.leads(partition);
        if let Some(leader) = nodes.iter().copied().find(leads) {
            return leader;
        }
        assert!(
            Instant::now() < deadline,
            "none of {nodes:?} leads partition {partition}"
        );
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_hung_disk_loses_leadership_and_later_catches_up() {
    let world = World::start(3).await;
    let partitions = world.context(0).identity.partitions;
    let partition = partition_of(&"shop".parse().unwrap(), &Key::new("k").unwrap(), partitions);
    let hung = leader_among(&world, &[0, 1, 2], partition).await;
    let others: Vec<usize> = (0..3).filter(|index| *index != hung).collect();
    let context = world.context(hung);
    let mut led: Vec<PartitionId> = partitions.ids().collect();
    led.retain(|partition| context.groups.leads(*partition));

    // The callback runs on the committer thread, so it blocks all writes until it returns.
    let (unblock, blocked) = mpsc::channel::<()>();
    let hang = move |_| {
        let _ = blocked.recv();
    };
    let committer = &context.database.committer;
    committer.submit(WriteSet::new(), Durability::Synced, Box::new(hang));
    for partition in led {
        leader_among(&world, &others, partition).await;
    }
    world
        .request_ok(others[0], "PUT /v1/data/shop/registers/k", "after")
        .await;
    assert_eq!(context.health_checker.check().state, RegionState::Unhealthy);
    // The node must find the new leader even though its local Raft group is stalled.
    let local = context.identity.node;
    let is_deposed = context.groups.wait_until(partition, |view| {
        let leader = view.leader.filter(|(leader, _)| *leader != local);
        leader.filter(|_| !view.is_serving)
    });
    timeout(TIMEOUT, is_deposed).await.unwrap();

    drop(unblock);
    world.converge().await;
    world.stop().await;
}
