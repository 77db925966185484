//! A node's `disks`, and a region's `erasure_coding` and `[region.cold]` table.

use std::path::{Component, PathBuf};

use serde::Deserialize;
use toml::Spanned;

use crate::config::destinations::{BackupLocation, BackupTarget};
use crate::config::error::{ConfigError, FieldError};
use crate::config::source::Source;
use crate::config::types::RegionConfig;
use crate::model::ids::{NodeId, Zone};
use crate::model::objects::{Coding, Tier};

/// A directory for object data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskConfig {
    /// A relative path is resolved against the data directory.
    pub path: PathBuf,
    /// The tier for which the disk is preferred. Never [`Tier::Cold`].
    pub class: Tier,
    /// Whether the disk's data is being moved to the node's other disks.
    pub is_draining: bool,
}

/// The external store of a region's cold tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColdConfig {
    /// Always an S3 location with a key.
    pub target: BackupTarget,
    /// Whether cold data is being moved back to the warm tier.
    pub is_draining: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawDisk {
    path: Spanned<String>,
    #[serde(default)]
    class: Tier,
    #[serde(default)]
    drain: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawCold {
    target: Spanned<String>,
    key_file: PathBuf,
    s3_endpoint: Option<Spanned<String>>,
    s3_region: Option<String>,
    s3_credentials_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    #[serde(default)]
    drain: bool,
}

impl RegionConfig {
    /// Returns the zone that limits the placement of shards on a node. If all `members` are in the
    /// same zone, no layout could survive its loss, so they count as having no zone.
    #[must_use]
    pub fn stripe_zone(&self, id: NodeId, members: &[NodeId]) -> Option<Zone> {
        let zone = self.nodes.iter().find(|node| node.id == id)?.zone;
        let mut nodes = self.nodes.iter();
        zone.filter(|_| nodes.any(|node| node.zone != zone && members.contains(&node.id)))
    }
}

impl Source<'_> {
    pub(super) fn disks(&self, raw: &[RawDisk]) -> Result<Vec<DiskConfig>, ConfigError> {
        let mut disks = Vec::<DiskConfig>::new();
        for entry in raw {
            let invalid = |reason: &str| Err(self.invalid("region.node.disks", &entry.path, reason));
            let parts = std::path::Path::new(entry.path.get_ref()).components();
            let path: PathBuf = parts.filter(|part| *part != Component::CurDir).collect();
            if let Some(other) = disks
                .iter()
                .find(|disk| path.starts_with(&disk.path) || disk.path.starts_with(&path))
            {
                let path = path.display();
                let other = other.path.display();
                return invalid(&format!(
                    "{path} and {other} are the same directory, or one contains the other: list each directory once"
                ));
            } else if path.as_os_str().is_empty() {
                return invalid("the path must name a directory other than the data directory");
            } else if entry.class == Tier::Cold {
                return invalid(
                    "the class of a disk is \"hot\" or \"warm\": configure the cold tier in [region.cold]",
                );
            } else if raw.iter().all(|disk| disk.drain) {
                return invalid("all disks are draining, so their data has no destination: add a disk");
            }
            disks.push(DiskConfig {
                path,
                class: entry.class,
                is_draining: entry.drain,
            });
        }
        Ok(disks)
    }

    /// Parses `erasure_coding`, and checks that the region's nodes can hold a stripe.
    pub(super) fn coding(
        &self,
        raw: Option<&Spanned<String>>,
        region: &RegionConfig,
    ) -> Result<Coding, ConfigError> {
        const FIELD: &str = "region.erasure_coding";
        let (Some(raw), Some(coding)) = (raw, self.optional(FIELD, raw)?) else {
            return Ok(Coding::Auto);
        };
        let Coding::Fixed(scheme) = coding else {
            return Ok(coding);
        };
        let width = scheme.width();
        let count = region.nodes.len();
        let members: Vec<NodeId> = region.nodes.iter().map(|node| node.id).collect();
        let capacity = scheme.capacity(members.iter().map(|node| region.stripe_zone(*node, &members)));
        let reason = if count < width {
            format!(
                "{scheme} needs {width} nodes, but region {} has {count}",
                region.id
            )
        } else if capacity < width {
            format!(
                "{scheme} survives the loss of a zone only with at most {} shards per zone, so the \
                 zones of region {} can hold only {capacity} of the {width} shards",
                scheme.parity, region.id
            )
        } else {
            return Ok(coding);
        };
        Err(self.invalid(
            FIELD,
            raw,
            &format!("{reason}: add nodes or zones, or use \"auto\""),
        ))
    }

    pub(super) fn cold(&self, raw: &RawCold) -> Result<ColdConfig, ConfigError> {
        let Ok(location @ BackupLocation::S3 { .. }) = raw.target.get_ref().parse() else {
            let reason = FieldError::Schema("use s3://BUCKET/PREFIX".to_owned());
            return Err(self.field_error("region.cold.target", raw.target.span(), reason));
        };
        Ok(ColdConfig {
            target: BackupTarget {
                location,
                key_file: Some(raw.key_file.clone()),
                s3_endpoint: self.endpoint("region.cold.s3_endpoint", raw.s3_endpoint.as_ref())?,
                s3_region: raw.s3_region.clone(),
                s3_credentials_file: raw.s3_credentials_file.clone(),
                ca_file: raw.ca_file.clone(),
            },
            is_draining: raw.drain,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::config::ClusterConfig;

    /// Parses a region with one node per character of `zones`.
    fn parse(zones: &str, region: &str, node: &str) -> Result<ClusterConfig, String> {
        let nodes = zones.chars().enumerate().map(|(index, zone)| {
            format!("[[region.node]]\nid = 'n{index}'\nhttp = 'h{index}:1'\nquic = 'h{index}:2'\nzone = '{zone}'\n{node}\n")
        });
        let text = format!(
            "cluster = 'c'\n[[region]]\nid = 'us'\n{region}\n{}",
            nodes.collect::<String>()
        );
        ClusterConfig::parse("f", &text).map_err(|error| error.to_string())
    }

    #[test]
    fn zones_stop_limiting_stripes_when_only_one_has_members() {
        let config = parse("aab", "", "").unwrap();
        let region = config.region(&"us".parse().unwrap()).unwrap();
        let nodes: Vec<_> = region.nodes.iter().map(|node| node.id).collect();
        assert!(region.stripe_zone(nodes[0], &nodes).is_some());
        assert_eq!(region.stripe_zone(nodes[0], &nodes[..2]), None);
    }

    #[test]
    fn impossible_layouts_are_explained() {
        for zones in ["abcabcabc", "aaaaaaaaa"] {
            parse(
                zones,
                "erasure_coding = '6+3'",
                "disks = [{path = '/a'}, {path = '/ab', class = 'warm'}]",
            )
            .unwrap();
        }
        for (zones, region, node, expected) in [
            ("abcabcab", "erasure_coding = '6+3'", "", "needs 9 nodes"),
            (
                "ababababa",
                "erasure_coding = '6+3'",
                "",
                "only 6 of the 9 shards",
            ),
            ("abc", "erasure_coding = '3+0'", "", "a scheme such as"),
            (
                "a",
                "",
                "disks = [{path = '/a'}, {path = '/a/./'}]",
                "list each directory once",
            ),
            (
                "a",
                "",
                "disks = [{path = '/a/b'}, {path = '/a'}]",
                "list each directory once",
            ),
            ("a", "", "disks = [{path = '.'}]", "other than the data directory"),
            (
                "a",
                "",
                "disks = [{path = '/a', class = 'cold'}]",
                "[region.cold]",
            ),
            (
                "a",
                "",
                "disks = [{path = '/a', drain = true}]",
                "all disks are draining",
            ),
            (
                "a",
                "cold = {target = '/cold', key_file = 'k'}",
                "",
                "s3://BUCKET/PREFIX",
            ),
            ("a", "cold = {target = 's3://cold'}", "", "key_file"),
        ] {
            let error = parse(zones, region, node).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
