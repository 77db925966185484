//! Reads uploaded merge handlers from a replica of the system partition.

use std::ops::ControlFlow;

use atoll_core::format::keys::{Listing, NameKey};
use atoll_core::format::merge_handler::{CONTENT_TYPE_PREFIX, name_of};
use atoll_core::format::values;
use atoll_core::model::ids::{HandlerName, Namespace};
use atoll_core::model::records::rows::Summary;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, scan};

/// The metadata of an uploaded module.
#[derive(Debug)]
pub struct StoredHandler {
    pub record: RecordId,
    pub name: HandlerName,
    pub sha256: String,
    pub size_bytes: u64,
}

/// Lists the handlers whose keys start with `prefix`, in key order.
pub fn list(store: &dyn Store, prefix: &str) -> Result<Vec<StoredHandler>, ReadError> {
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
pub fn find(store: &dyn Store, record: &RecordId) -> Result<Option<StoredHandler>, ReadError> {
    let candidates = list(store, record.key.as_str())?;
    Ok(candidates.into_iter().find(|handler| handler.record == *record))
}
