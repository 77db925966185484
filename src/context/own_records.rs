//! The store's own records, which every node knows by heart: how namespaces are configured, and the keys of clients. All are registers of
//! partition 0, of which every node has a copy. Whoever changes them there lets them be read again, before anybody is answered.

use std::ops::ControlFlow;

use crate::model::ids::Namespace;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::record::{RecordId, RecordType};
use crate::model::rows::{RegisterRow, Row};
use crate::model::workspace::RowSource as _;
use crate::ports::store::{Family, Store};
use crate::storage::partition::{ReadError, StoredRows, scan};
use crate::wire::codec::DecodeError;
use crate::wire::keys::names::{Listing, NameKey};

/// Knows what the records of one of the store's own namespaces say.
pub(super) trait Catalog {
    /// Which namespace.
    fn namespace(&self) -> Namespace;

    /// Takes in what a record says now. After an error it goes by what it knew.
    fn take(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError>;
}

/// Lets a catalog take in one of its records. One that says nothing sensible keeps no node from starting: every node of every region can
/// write such a record, also who has stolen the key of one.
pub(super) fn read(catalog: &dyn Catalog, store: &dyn Store, record: &RecordId) -> Result<(), ReadError> {
    let partition = SYSTEM_PARTITION;
    if let Some(Row::Register(row)) = (StoredRows { store, partition }).row(&record.clone().row())?
        && let Err(error) = catalog.take(record, &row)
    {
        tracing::error!(key = %record.key, %error, "failed to decode system record; the previous value stays in effect");
    }
    Ok(())
}

/// Lets a catalog take in all of its records.
pub(super) fn read_all(catalog: &dyn Catalog, store: &dyn Store) -> Result<(), ReadError> {
    let range = NameKey::range(&Listing {
        namespace: &catalog.namespace(),
        record_type: RecordType::Register,
        is_hidden: false,
        prefix: "",
        after: None,
    });
    let mut records = Vec::new();
    scan(store, Family::Names, &range, |key, _| {
        records.push(NameKey::decode(key)?.0);
        Ok(ControlFlow::Continue(()))
    })?;
    records.iter().try_for_each(|record| read(catalog, store, record))
}
