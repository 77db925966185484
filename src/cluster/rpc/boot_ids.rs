//! Detects peer restarts from the boot IDs of inbound connections.

use std::collections::BTreeMap;

use atoll_core::model::cluster::PeerNode;
use atoll_runtime::wait::ChangeNotifier;
use parking_lot::Mutex;

/// The boot ID from each peer's last accepted connection.
#[derive(Default)]
pub(super) struct BootIds {
    ids: Mutex<BTreeMap<PeerNode, u64>>,
    /// Notified when a boot ID changes. A `watch` channel would wake tasks in random order and make
    /// simulations nondeterministic.
    changed: ChangeNotifier,
}

impl BootIds {
    pub(super) fn get(&self, node: PeerNode) -> Option<u64> {
        self.ids.lock().get(&node).copied()
    }

    pub(super) fn record(&self, node: PeerNode, boot_id: u64) {
        if self.ids.lock().insert(node, boot_id) != Some(boot_id) {
            self.changed.notify();
        }
    }

    /// Waits until `node` connects with a boot ID other than `known`, and returns the new ID.
    pub(super) async fn wait_for_restart(&self, node: PeerNode, known: Option<u64>) -> Option<u64> {
        let new_boot = || {
            let boot = self.get(node);
            (boot != known).then_some(boot)
        };
        self.changed.wait_for(new_boot).await
    }
}
