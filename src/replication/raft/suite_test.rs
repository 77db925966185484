//! Runs openraft's storage test suite against both stores.

use atoll_storage::MemoryStore;
use openraft::storage::RaftLogStorage;
use openraft::testing::{StoreBuilder, Suite};

use super::log::GroupLog;
use super::log_test_kit::{GROUP, Machine};
use super::state_machine_test_kit::TestStateMachine;
use super::types::{GroupTypes, StorageError};

struct MachineBuilder(fn() -> Machine);

impl StoreBuilder<GroupTypes, GroupLog, TestStateMachine, Machine> for MachineBuilder {
    async fn build(&self) -> Result<(Machine, GroupLog, TestStateMachine), StorageError> {
        let machine = (self.0)();
        let mut log = machine.log(GROUP);
        assert_eq!(log.read_vote().await?, None);
        let state_machine = TestStateMachine::new(GROUP, &machine.store, &machine.committer);
        Ok((machine, log, state_machine))
    }
}

#[test]
fn openraft_suite_passes_in_memory() {
    Suite::test_all(MachineBuilder(|| Machine::in_memory(&MemoryStore::new()))).unwrap();
}

#[test]
fn openraft_suite_passes_on_rocksdb() {
    Suite::test_all(MachineBuilder(Machine::on_rocks)).unwrap();
}
