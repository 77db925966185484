//! Resolves `[[link]]` entries into the conditions for each direction.
//!
//! Bidirectional entries are applied first and one-way entries override them, so the order in the
//! file does not matter.

use std::collections::BTreeMap;

use toml::Spanned;

use super::error::{ConfigError, FieldError};
use super::link::{Direction, LinkChange, LinkShape};
use super::raw::RawLink;
use super::source::Source;
use super::types::{RegionConfig, list};
use crate::model::ids::RegionId;

/// Whether a `[[link]]` entry applies to both directions or only one.
enum LinkScope {
    Both(Direction),
    One(Direction),
}

impl Source<'_> {
    pub(super) fn links(
        &self,
        entries: &[Spanned<RawLink>],
        regions: &[RegionConfig],
    ) -> Result<BTreeMap<Direction, LinkShape>, ConfigError> {
        let mut two_way = Vec::new();
        let mut one_way = Vec::new();
        // The number of region pairs is bounded, so rejecting duplicates also bounds the number of
        // entries.
        let mut seen = BTreeMap::new();
        for entry in entries {
            let scope = self.link_scope(entry, regions)?;
            let (field, name) = match &scope {
                LinkScope::Both(direction) => {
                    let first = direction.from.min(direction.to);
                    let second = direction.from.max(direction.to);
                    ("link.between", format!("between {first} and {second}"))
                }
                LinkScope::One(direction) => ("link.from", format!("from {direction}")),
            };
            self.check_unique(field, "link", &Spanned::new(entry.span(), name), &mut seen)?;
            let raw = entry.get_ref();
            let change = LinkChange {
                round_trip_ms: raw.round_trip_ms,
                jitter_ms: raw.jitter_ms,
                loss_percent: raw.loss_percent,
                reorder_percent: raw.reorder_percent,
                bandwidth_mbit: raw.bandwidth_mbit,
                cut: raw.cut,
            };
            match scope {
                LinkScope::Both(direction) => {
                    two_way.extend([(direction, change), (direction.reversed(), change)]);
                }
                LinkScope::One(direction) => one_way.push((direction, change)),
            }
        }
        let mut links: BTreeMap<Direction, LinkShape> = BTreeMap::new();
        for (direction, change) in two_way.into_iter().chain(one_way) {
            let shape = links.entry(direction).or_default();
            *shape = change.applied_to(*shape);
        }
        Ok(links)
    }

    fn link_scope(
        &self,
        entry: &Spanned<RawLink>,
        regions: &[RegionConfig],
    ) -> Result<LinkScope, ConfigError> {
        let raw = entry.get_ref();
        match (&raw.between, &raw.from, &raw.to) {
            (Some(between), None, None) => {
                let [from, to] = between.get_ref().as_slice() else {
                    return Err(self.field_error("link.between", between.span(), FieldError::LinkEndpoints));
                };
                self.direction(["link.between", "link.between"], from, to, regions)
                    .map(LinkScope::Both)
            }
            (None, Some(from), Some(to)) => self
                .direction(["link.from", "link.to"], from, to, regions)
                .map(LinkScope::One),
            _ => Err(self.field_error("link", entry.span(), FieldError::LinkEndpoints)),
        }
    }

    fn direction(
        &self,
        fields: [&str; 2],
        from: &Spanned<String>,
        to: &Spanned<String>,
        regions: &[RegionConfig],
    ) -> Result<Direction, ConfigError> {
        let direction = Direction {
            from: self.known_region(fields[0], from, regions)?,
            to: self.known_region(fields[1], to, regions)?,
        };
        if direction.from == direction.to {
            return Err(self.field_error(fields[1], to.span(), FieldError::SelfLink(direction.to)));
        }
        Ok(direction)
    }

    fn known_region(
        &self,
        field: &str,
        raw: &Spanned<String>,
        regions: &[RegionConfig],
    ) -> Result<RegionId, ConfigError> {
        let region = self.text_field(field, raw)?;
        if regions.iter().any(|known| known.id == region) {
            return Ok(region);
        }
        let known = list(regions.iter().map(|known| known.id));
        Err(self.field_error(field, raw.span(), FieldError::NoSuchRegion { region, known }))
    }
}
