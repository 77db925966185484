//! The bandwidth caps that operators have set on the links between regions (decision 0113).

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::catalog::iam_values;
use crate::catalog::system_records::Catalog;
use crate::model::ids::{Namespace, RegionId};
use crate::model::record::RecordId;
use crate::model::request::WriteRequest;
use crate::model::rows::RegisterRow;
use crate::wire::codec::DecodeError;

const PREFIX: &str = "link-cap/";

/// Caches the cap records by key. A record holds Mbit/s, or `None` after the cap was removed.
#[derive(Debug, Default)]
pub(crate) struct LinkCaps(Mutex<BTreeMap<String, Option<u32>>>);

impl LinkCaps {
    /// Returns the cap of each direction between two regions, in Mbit/s.
    pub(crate) fn mbit(&self, one: RegionId, other: RegionId) -> Option<u32> {
        *self.0.lock().get(&key(one, other))?
    }

    /// Returns the write that sets or removes a cap.
    pub(crate) fn write(one: RegionId, other: RegionId, mbit: Option<u32>) -> WriteRequest {
        iam_values::put(&key(one, other), &mbit)
    }
}

fn key(one: RegionId, other: RegionId) -> String {
    format!("{PREFIX}{}/{}", one.min(other), one.max(other))
}

impl Catalog for LinkCaps {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        let key = record.key.as_str();
        if key.starts_with(PREFIX) {
            let mbit = iam_values::decode::<Option<u32>>(row)?.flatten();
            self.0.lock().insert(key.to_owned(), mbit);
        }
        Ok(())
    }
}
