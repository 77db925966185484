//! Rejects requests for namespaces that are not bound to this engine, however they were routed
//! (decision 0086).

use atoll_core::format::namespace::{self, Setting};
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{Action, Operation, Query, Request, Transaction, WriteRequest};
use atoll_core::model::security::Principal;

use crate::metadata::bindings::{BindingCatalog, changing_error};
use crate::metadata::namespaces::NamespaceCatalog;
use crate::metadata::scope::EngineScope;

impl EngineScope {
    fn is_fenced(&self) -> bool {
        self.placement.is_some() || self.global_namespaces.bindings.is_used()
    }

    /// Returns the bindings, unless the name needs no check. Every engine has system records and
    /// tenant totals.
    fn bindings_for(&self, namespace: &Namespace) -> Option<&BindingCatalog> {
        let is_checked = self.is_fenced() && !namespace.is_system() && !namespace.is_whole_tenant();
        is_checked.then_some(&self.global_namespaces.bindings)
    }

    /// Checks that this engine stores a namespace.
    pub fn check_read(&self, namespace: &Namespace) -> Result<(), RequestError> {
        self.bindings_for(namespace)
            .map_or(Ok(()), |bindings| bindings.check_read(self.name(), namespace))
    }

    /// Checks that this engine may store new data in a namespace.
    pub fn check_write(&self, namespace: &Namespace) -> Result<(), RequestError> {
        self.bindings_for(namespace).map_or(Ok(()), |bindings| {
            bindings.check_settled(self.name(), namespace)?;
            bindings.check_allowed(self.name(), namespace)
        })
    }

    /// Checks a request whose effective consistency level is `level`.
    pub fn check_request(&self, request: &Request, level: Option<Consistency>) -> Result<(), RequestError> {
        let namespace = &request.namespace;
        let location = self.name();
        let Some(bindings) = self.bindings_for(namespace) else {
            return Ok(());
        };
        match &request.action {
            Action::Write(transaction) if stores_no_data(transaction) => Ok(()),
            Action::Write(_) => self.check_write(namespace),
            // Workers still maintain the settings and tombstones that a rebound name left behind.
            _ if request.principal == Principal::Store => Ok(()),
            Action::Read(Query::Barrier { .. } | Query::Namespaces(_)) => Ok(()),
            Action::Configure(change, _) if change.binding.is_some() => Ok(()),
            Action::Configure(change, _) if change.is_drop => bindings.check_settled(location, namespace),
            Action::Configure(..) => self.check_write(namespace),
            // Another region may already have finished the change and accepted a write.
            _ if matches!(level, Some(Consistency::GlobalQuorum | Consistency::Strong)) => {
                bindings.check_settled(location, namespace)
            }
            _ => bindings.check_read(location, namespace),
        }
    }

    /// Checks a transaction as it leaves its partition's queue. `local` is this engine's catalog.
    pub fn check_transaction(
        &self,
        local: &NamespaceCatalog,
        transaction: &Transaction,
    ) -> Result<(), RequestError> {
        let writes = &transaction.writes;
        let Some(first) = writes.first().filter(|_| self.is_fenced()) else {
            return Ok(());
        };
        if !first.namespace.is_system() {
            return if stores_no_data(transaction) || local.is_dropped(&first.namespace) {
                Ok(())
            } else {
                self.check_write(&first.namespace)
            };
        }
        let Some(bucket) = writes.iter().find_map(configured_bucket) else {
            return Ok(());
        };
        self.check_write(&bucket)?;
        // Another tenant may have released the bucket's claim to its global name.
        let claim = namespace::name_claim_of(&bucket).key;
        let needs_claim = self.placement.is_some() && writes.iter().any(|write| write.key == claim);
        let bindings = &self.global_namespaces.bindings;
        if needs_claim && bindings.read(&bucket, |state| state.current.bucket.is_none()) {
            return Err(changing_error());
        }
        Ok(())
    }
}

/// Returns whether a transaction only pins an idempotency key or removes existing rows.
fn stores_no_data(transaction: &Transaction) -> bool {
    let is_cleanup = |write: &WriteRequest| match &write.operation {
        Operation::Sweep(_) | Operation::Erase { .. } => true,
        Operation::UpdateUpload { set, .. } => set.is_empty(),
        _ => false,
    };
    transaction
        .idempotency
        .as_ref()
        .is_some_and(|keyed| keyed.pin_to.is_some())
        || transaction.writes.iter().all(is_cleanup)
}

/// Returns the namespace whose bucket setting a write stores, if any.
fn configured_bucket(write: &WriteRequest) -> Option<Namespace> {
    let record = RecordId::new(write.namespace.clone(), RecordType::Register, write.key.clone());
    let bucket = namespace::namespace_of(&record)?;
    let stored = bucket.with_generation(namespace::generation_of(&record)?);
    let is_put = matches!(write.operation, Operation::PutRegister { .. });
    (is_put && namespace::record_of(&stored, Setting::Bucket) == record).then_some(bucket)
}
