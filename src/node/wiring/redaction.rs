//! Constructs the erasure service and its workers.

use std::sync::Arc;

use atoll_core::model::causality::vector::VersionVector;
use atoll_objects::Sweeper;
use atoll_objects::erasure_coding::Compactor;
use atoll_replication::maintenance::redaction::Redactor;
use atoll_replication::multiraft::RaftHandles;
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::supervision::Supervisor;
use atoll_services::redaction::{self, Deleter, ErasurePurger, ErasureRecords, ErasureService, Repeater};

use crate::wiring::coordinator::Coordinator;
use crate::wiring::handles::Handles;

fn records(node: &Handles, coordinator: &Coordinator, raft: Option<&RaftHandles>) -> ErasureRecords {
    ErasureRecords {
        identity: node.identity,
        database: node.database.clone(),
        peers: Arc::clone(&node.peers),
        router: raft.map(|raft| Arc::clone(&raft.router)),
        iam: Arc::clone(&coordinator.iam),
    }
}

/// Builds the service that starts and lists erasures.
pub fn build(node: &Handles, coordinator: &Coordinator, raft: Option<&RaftHandles>) -> Arc<ErasureService> {
    let parent = node.parent.as_ref();
    Arc::new(ErasureService {
        records: Arc::new(records(node, coordinator, raft)),
        engine: node.scope.clone(),
        global_records: parent.map(|parent| records(&parent.handles, &parent.coordinator, None)),
        clock: Arc::clone(&node.clock),
        entropy: Arc::clone(&node.entropy),
        groups: Arc::clone(&node.groups),
        chunks: Arc::clone(&node.chunks),
        counters: Arc::clone(&node.counters),
        replicas: Arc::clone(&coordinator.replicas),
        writer: Arc::clone(&coordinator.writer),
    })
}

/// The dependencies of the workers, other than the node's handles and the coordinator.
pub struct ErasureParts {
    pub erasures: Arc<ErasureService>,
    pub redactor: Arc<Redactor>,
    pub sweeper: Arc<Sweeper>,
    pub compactor: Compactor,
    pub handles: Arc<[PartitionHandle]>,
    pub raft: Option<RaftHandles>,
}

/// Starts the workers under `supervisor`.
pub fn start(node: &Handles, coordinator: &Coordinator, parts: ErasureParts, supervisor: &Supervisor) {
    let deleter = Deleter {
        records: Arc::clone(&parts.erasures.records),
        groups: Arc::clone(&node.groups),
        counters: Arc::clone(&node.counters),
        admitter: Arc::clone(&coordinator.admitter),
        handles: Arc::clone(&parts.handles),
    };
    let purger = ErasurePurger {
        records: Arc::clone(&parts.erasures.records),
        groups: Arc::clone(&node.groups),
        namespaces: Arc::clone(&node.namespaces),
        chunks: Arc::clone(&node.chunks),
        replicas: Arc::clone(&coordinator.replicas),
        clock: Arc::clone(&node.clock),
        feed_retention: node.replication.feed_retention,
        redactor: parts.redactor,
        sweeper: parts.sweeper,
        compactor: parts.compactor,
        handles: parts.handles,
        raft_logs: parts.raft.map(|raft| raft.logs),
    };
    let repeater = Repeater {
        erasures: Arc::clone(&parts.erasures),
        survey: Arc::clone(&coordinator.rollback_survey),
        conditions: Arc::clone(&node.conditions),
        checked: VersionVector::new(),
    };
    redaction::start(parts.erasures, deleter, purger, repeater, supervisor);
}
