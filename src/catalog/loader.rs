//! Keeps the catalogs consistent with the stored system records.

use std::sync::Arc;

use crate::catalog::access::AccessCatalog;
use crate::catalog::namespaces::NamespaceCatalog;
use crate::catalog::system_records::{Catalog, read, read_all};
use crate::model::ids::PartitionId;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::record::RecordId;
use crate::storage::Database;
use crate::storage::partition::ReadError;

/// Reloads the catalogs after a partition has changed system records.
pub struct CatalogLoader {
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) access: Arc<AccessCatalog>,
    pub(crate) database: Database,
}

impl CatalogLoader {
    fn catalogs(&self) -> [&dyn Catalog; 3] {
        [&*self.namespaces, &*self.access, &self.namespaces.restore]
    }

    /// Reloads changed system records into the catalogs.
    pub fn refresh(&self, records: &[RecordId]) {
        for record in records {
            let catalogs = self.catalogs().into_iter();
            for catalog in catalogs.filter(|catalog| catalog.namespace() == record.namespace) {
                if let Err(error) = read(catalog, self.database.store.as_ref(), record) {
                    tracing::error!(key = %record.key, %error, "failed to read system record; the previous value stays in effect");
                }
            }
        }
        if !records.is_empty() {
            self.access.flush_pending(self.database.committer.as_ref());
        }
    }

    /// Reloads all system records of a partition. Needed after a failed write, which leaves the
    /// stored state unknown.
    pub fn refresh_partition(&self, partition: PartitionId) -> Result<(), ReadError> {
        if partition == SYSTEM_PARTITION {
            for catalog in self.catalogs() {
                read_all(catalog, self.database.store.as_ref())?;
            }
            self.access.flush_pending(self.database.committer.as_ref());
        }
        Ok(())
    }
}
