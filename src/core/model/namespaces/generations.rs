//! Namespace generations, which separate the data written before and after a drop (decision 0069).
//!
//! A generation is the timestamp of the latest drop of the namespace or of its tenant. Generations
//! only increase, so regions agree on them regardless of the order in which drops arrive.

use std::collections::BTreeMap;

use crate::model::ids::{Namespace, Tenant};
use crate::model::objects::object::ObjectValue;
use crate::model::records::RowId;
use crate::model::records::rows::Row;
use crate::model::request::{Operation, Precondition, WriteRequest};
use crate::model::time::Hlc;

/// The latest drop of each namespace and tenant that was ever dropped.
#[derive(Debug, Default)]
pub struct Generations(BTreeMap<String, Hlc>);

impl Generations {
    /// Returns the current generation of a namespace or tenant.
    #[must_use]
    pub fn current(&self, namespace: &Namespace) -> Hlc {
        let name = namespace.plain_name();
        let tenant = name.find('/').map(|slash| &name[..=slash]);
        let drops = std::iter::once(name)
            .chain(tenant)
            .filter_map(|name| self.0.get(name).copied());
        drops.max().unwrap_or(Hlc::ZERO)
    }

    /// Records a drop of a namespace or tenant, unless a later drop is already known.
    pub fn advance(&mut self, namespace: &Namespace, generation: Hlc) {
        if generation <= self.current(namespace) {
            return;
        }
        let name = namespace.plain_name();
        if name.ends_with('/') {
            self.0
                .retain(|other, dropped| !other.starts_with(name) || *dropped > generation);
        }
        self.0.insert(name.to_owned(), generation);
    }

    /// Returns the tenants that were ever dropped.
    #[must_use]
    pub fn tenants(&self) -> Vec<Tenant> {
        self.0
            .keys()
            .filter_map(|name| name.strip_suffix('/')?.parse().ok())
            .collect()
    }

    /// Returns whether nothing was ever dropped.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of names that a tenant has dropped, not counting `namespace` itself.
    #[must_use]
    pub fn others_in_tenant(&self, namespace: &Namespace) -> usize {
        let Some(tenant) = namespace.whole_tenant() else {
            return 0;
        };
        let names = self
            .0
            .range(tenant.to_string()..)
            .map(|(name, _)| name.as_str())
            .take_while(|name| name.starts_with(tenant.as_str()));
        names.filter(|name| *name != namespace.plain_name()).count()
    }
}

/// Returns the ordinary write that deletes a row of a dropped generation, or `None` if the row is
/// already a tombstone.
#[must_use]
pub fn deletion_of(id: RowId, row: &Row) -> Option<WriteRequest> {
    let has_value = match row {
        Row::Register(_) | Row::Counter(_) | Row::Field(_) | Row::Score(_) => row.has_value(),
        Row::Dropped(_) => false,
        Row::Object(row) => !matches!(row.visible()?.value, ObjectValue::Tombstone { .. }),
        Row::Flag(_) | Row::Bounded(_) | Row::Member(_) | Row::Upload(_) => true,
    };
    let operation = match row {
        // A drop removes the TTL, and the sweep of the collection removes the marker.
        Row::Dropped(marker) => marker.drop_with_ttl()?,
        _ => has_value.then(|| Operation::deleting(&id))?,
    };
    let record = id.record;
    Some(WriteRequest::new(
        record.namespace,
        record.key,
        Precondition::None,
        operation,
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAMES: [&str; 5] = ["acme/", "acme/shop", "acme/bank", "acme2/shop", "shop"];

    proptest! {
        #[test]
        fn generation_is_the_latest_covering_drop_in_any_order(
            drops in prop::collection::vec((0..NAMES.len(), 1_u64..20), 0..12)
        ) {
            let names = NAMES.map(|name| Namespace::from_stored(name).unwrap());
            let mut generations = Generations::default();
            for (index, at) in &drops {
                generations.advance(&names[*index], Hlc(*at));
            }
            for name in &names {
                let covering = drops.iter().filter(|(index, _)| names[*index].covers(name));
                let expected = Hlc(covering.map(|(_, at)| *at).max().unwrap_or(0));
                prop_assert_eq!(generations.current(name), expected);
                prop_assert_eq!(generations.current(&name.with_generation(Hlc(3))), expected);
            }
        }
    }
}
