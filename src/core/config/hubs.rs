//! Parses the `hubs` option of the `[[region]]` entries.

use std::collections::BTreeMap;

use toml::Spanned;

use super::error::{ConfigError, FieldError};
use super::raw::RawRegion;
use super::source::Source;
use super::types::RegionConfig;
use crate::model::cluster::HubLayout;
use crate::model::ids::RegionId;

const FIELD: &str = "region.hubs";

impl Source<'_> {
    /// `regions` must be the parsed form of `raw`.
    pub(super) fn hubs(
        &self,
        raw: &[Spanned<RawRegion>],
        regions: &[RegionConfig],
    ) -> Result<HubLayout, ConfigError> {
        let ids: Vec<RegionId> = regions.iter().map(|region| region.id).collect();
        let mut uplinks = BTreeMap::new();
        let mut spans = BTreeMap::new();
        for (id, raw) in ids.iter().zip(raw) {
            if let Some(hubs) = &raw.get_ref().hubs {
                let names = hubs.get_ref().iter().map(|hub| self.text_field(FIELD, hub));
                uplinks.insert(*id, names.collect::<Result<Vec<RegionId>, _>>()?);
                spans.insert(*id, hubs.span());
            }
        }
        HubLayout::new(&ids, uplinks)
            .map_err(|(id, error)| self.field_error(FIELD, spans[&id].clone(), FieldError::Hubs(error)))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::ClusterConfig;

    #[test]
    fn invalid_topologies_are_explained() {
        let cases: [(&[&str], &str); 6] = [
            (&[""], "a would be unreachable"),
            (&["'x'"], "hub x is not a region"),
            (&["'b', 'b'"], "hub b is listed twice"),
            (&["'a'"], "cycle (a -> a)"),
            (&["'b'", "'f', 'c'", "'a'"], "cycle (a -> b -> c -> a)"),
            (&["'b'", "'c'", "'d'", "'e'", "'f'"], "more than 4 levels"),
        ];
        for (hubs, expected) in cases {
            let mut lines = vec!["cluster = 'test'".to_owned()];
            for (index, id) in ('a'..='f').enumerate() {
                lines.push(format!("[[region]]\nid = '{id}'"));
                lines.extend(hubs.get(index).map(|hubs| format!("hubs = [{hubs}]")));
                lines.push(format!(
                    "[[region.node]]\nid = '{id}'\nhttp = '{id}:1'\nquic = '{id}:2'"
                ));
            }
            let error = ClusterConfig::parse("file", &lines.join("\n"))
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with("file:4: region.hubs: ") && error.contains(expected),
                "{error}"
            );
        }
    }
}
