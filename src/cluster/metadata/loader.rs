//! Keeps the catalogs consistent with the stored system records.

use std::sync::Arc;

use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::records::RecordId;
use atoll_storage::Database;
use atoll_storage::partition::ReadError;

use crate::metadata::access::AccessCatalog;
use crate::metadata::namespaces::NamespaceCatalog;
use crate::tables::{Catalog, load_catalog, load_record};

/// Reloads the catalogs after a partition has changed system records.
pub struct CatalogLoader {
    pub namespaces: Arc<NamespaceCatalog>,
    /// `None` in a placement's engine, whose records must never affect access keys.
    pub access: Option<Arc<AccessCatalog>>,
    pub database: Database,
}

impl CatalogLoader {
    fn catalogs(&self) -> impl Iterator<Item = &dyn Catalog> {
        let access = self.access.as_deref().map(|access| access as &dyn Catalog);
        access.into_iter().chain(self.namespaces.catalogs())
    }

    fn flush_access_keys(&self) {
        if let Some(access) = &self.access {
            access.flush_pending(self.database.committer.as_ref());
        }
    }

    /// Reloads changed system records into the catalogs.
    pub fn refresh(&self, records: &[RecordId]) {
        for record in records {
            for catalog in self.catalogs() {
                if let Err(error) = load_record(catalog, self.database.store.as_ref(), record) {
                    tracing::error!(key = %record.key, %error, "failed to read system record; the previous value stays in effect");
                }
            }
        }
        if !records.is_empty() {
            self.flush_access_keys();
        }
    }

    /// Reloads all system records of a partition. Needed after a failed write, which leaves the
    /// stored state unknown.
    pub fn refresh_partition(&self, partition: PartitionId) -> Result<(), ReadError> {
        if partition == SYSTEM_PARTITION {
            for catalog in self.catalogs() {
                load_catalog(catalog, self.database.store.as_ref())?;
            }
            self.flush_access_keys();
        }
        Ok(())
    }
}
