//! Reads uploaded merge handlers from a replica of the system partition.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::model::hlc::WallTime;
use crate::model::ids::{HandlerName, Namespace};
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::record::{RecordId, RecordType};
use crate::model::rows::{Row, Summary};
use crate::model::workspace::RowSource as _;
use crate::ports::store::{Family, Store};
use crate::storage::partition::{ReadError, StoredRows, scan};
use crate::wire::keys::names::{Listing, NameKey};
use crate::wire::merge_handler::{CONTENT_TYPE_PREFIX, name_of};
use crate::wire::values;

/// The metadata of an uploaded module.
#[derive(Debug)]
pub(crate) struct StoredHandler {
    pub(crate) record: RecordId,
    pub(crate) name: HandlerName,
    pub(crate) sha256: String,
    pub(crate) size_bytes: u64,
}

/// Lists the handlers whose keys start with `prefix`, in key order.
pub(crate) fn list(store: &dyn Store, prefix: &str) -> Result<Vec<StoredHandler>, ReadError> {
    let range = NameKey::range(&Listing {
        namespace: &Namespace::system(),
        record_type: RecordType::Register,
        is_hidden: false,
        prefix,
        after: None,
    });
    let mut handlers = Vec::new();
    scan(store, Family::Names, &range, |key, value| {
        let record = NameKey::decode(key)?.0;
        if let Some(name) = name_of(&record)
            && let Summary::Register(versions) = values::decode_summary(value)?
            && let Some(newest) = versions.first()
        {
            handlers.push(StoredHandler {
                record,
                name,
                sha256: newest
                    .content_type
                    .trim_start_matches(CONTENT_TYPE_PREFIX)
                    .to_owned(),
                size_bytes: newest.size_bytes,
            });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(handlers)
}

/// Returns the metadata of one handler, or `None` if the handler does not exist.
pub(crate) fn find(store: &dyn Store, record: &RecordId) -> Result<Option<StoredHandler>, ReadError> {
    let candidates = list(store, record.key.as_str())?;
    Ok(candidates.into_iter().find(|handler| handler.record == *record))
}

/// Returns a handler's module, or `None` if the handler does not exist.
pub(crate) fn module(store: &dyn Store, record: &RecordId) -> Result<Option<Bytes>, ReadError> {
    let partition = SYSTEM_PARTITION;
    let Some(Row::Register(row)) = (StoredRows { store, partition }).row(&record.clone().row())? else {
        return Ok(None);
    };
    let newest = row.visible(WallTime::default()).next();
    Ok(newest.map(|(_, content)| content.payload.clone()))
}
