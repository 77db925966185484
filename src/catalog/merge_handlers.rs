//! Reads uploaded merge handlers from a replica of the system partition.

use std::ops::ControlFlow;

use crate::model::ids::{HandlerName, Namespace};
use crate::model::record::{RecordId, RecordType};
use crate::model::rows::Summary;
use crate::ports::store::{Family, Store};
use crate::storage::partition::{ReadError, scan};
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
