//! The bandwidth caps that operators have set on the links between regions (decision 0113).

use std::collections::BTreeMap;

use atoll_core::format::codec::DecodeError;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::records::record::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::request::WriteRequest;
use parking_lot::Mutex;

use crate::metadata::iam_values;
use crate::metadata::system_records::Catalog;

const PREFIX: &str = "link-cap/";

/// Caches the cap records by key. A record holds Mbit/s, or `None` after the cap was removed.
#[derive(Debug, Default)]
pub struct LinkCaps(Mutex<BTreeMap<String, Option<u32>>>);

impl LinkCaps {
    /// Returns the cap of each direction between two regions, in Mbit/s.
    pub fn mbit(&self, one: RegionId, other: RegionId) -> Option<u32> {
        *self.0.lock().get(&key(one, other))?
    }

    /// Returns the write that sets or removes a cap.
    pub fn write(one: RegionId, other: RegionId, mbit: Option<u32>) -> WriteRequest {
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
