//! The regions that operators have drained from the global DNS name (decision 0084).

use std::collections::BTreeMap;

use atoll_core::format::codec::DecodeError;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::records::record::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::hlc::WallTime;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::metadata::iam_values;
use crate::metadata::system_records::Catalog;

const PREFIX: &str = "dns-drain/";

/// Whether a region is drained from the global DNS name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DnsDrain {
    /// Increases with each change. If regions report different states, the highest version applies.
    pub version: u64,
    /// False if the region has been resumed.
    pub drained: bool,
}

/// Caches the drain records, so that health probes never read from disk.
#[derive(Debug, Default)]
pub struct DnsDrains(Mutex<BTreeMap<String, DnsDrain>>);

impl DnsDrains {
    /// Returns the state of every region that has ever been drained.
    pub fn all(&self) -> BTreeMap<String, DnsDrain> {
        self.0.lock().clone()
    }

    pub fn is_drained(&self, region: RegionId) -> bool {
        self.0
            .lock()
            .get(region.as_str())
            .is_some_and(|drain| drain.drained)
    }

    /// Returns the write that drains or resumes `region`.
    pub fn write(&self, region: RegionId, drained: bool, now: WallTime) -> WriteRequest {
        let previous = self
            .0
            .lock()
            .get(region.as_str())
            .map_or(0, |drain| drain.version);
        let version = previous.saturating_add(1).max(now.as_micros());
        iam_values::put(&format!("{PREFIX}{region}"), &DnsDrain { version, drained })
    }
}

impl Catalog for DnsDrains {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        if let Some(region) = record.key.as_str().strip_prefix(PREFIX) {
            match iam_values::decode(row)? {
                Some(drain) => self.0.lock().insert(region.to_owned(), drain),
                None => self.0.lock().remove(region),
            };
        }
        Ok(())
    }
}
