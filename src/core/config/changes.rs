//! Validates configuration changes for reload on a running node.

use super::types::ClusterConfig;
use crate::model::ids::{NodeId, RegionId};

/// Reason why a running node cannot apply a new configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigChangeError {
    /// The cluster name or partition count differs.
    #[error(
        "{0} cannot change: the cluster's data directories, certificates and links depend on it; \
         revert the change"
    )]
    Immutable(&'static str),
    /// A setting that is read only at startup differs.
    #[error(
        "{0} of this node has changed, but is read only at startup: revert the change or restart \
         this node"
    )]
    NeedsRestart(&'static str),
    /// The local node is no longer listed in its region.
    #[error(
        "{node} is no longer listed in region {region} but is still running: remove it first \
         (`atoll node remove {node}`) and stop it"
    )]
    LocalNodeRemoved { node: NodeId, region: RegionId },
    #[error(
        "the file omits current members of region {region} ({}): remove them with `atoll node \
         remove` first", .nodes.join(", ")
    )]
    MembersRemoved { region: RegionId, nodes: Vec<String> },
}

impl ClusterConfig {
    /// Checks whether a node running with this configuration can switch to `next`. `members` lists
    /// the current members of its region.
    pub fn validate_reload(
        &self,
        next: &Self,
        region: RegionId,
        node: NodeId,
        members: &[String],
    ) -> Result<(), ConfigChangeError> {
        if self.cluster != next.cluster {
            return Err(ConfigChangeError::Immutable("the name of the cluster"));
        }
        if self.partitions != next.partitions {
            return Err(ConfigChangeError::Immutable("the number of partitions"));
        }
        let (Ok((_, before)), Ok((found, after))) = (self.node(&node), next.node(&node)) else {
            return Err(ConfigChangeError::LocalNodeRemoved { node, region });
        };
        if found.id != region {
            return Err(ConfigChangeError::LocalNodeRemoved { node, region });
        }
        for (setting, is_changed) in [
            ("the HTTP address", before.http_listen != after.http_listen),
            ("the QUIC address", before.quic_listen != after.quic_listen),
            ("the S3 address", before.s3_listen != after.s3_listen),
            ("[https]", self.https != next.https),
            ("[storage]", self.storage != next.storage),
            ("[encryption]", self.encryption != next.encryption),
        ] {
            if is_changed {
                return Err(ConfigChangeError::NeedsRestart(setting));
            }
        }
        let is_removed = |member: &&String| {
            found
                .nodes()
                .iter()
                .all(|node| node.id.as_str() != member.as_str())
        };
        let nodes: Vec<String> = members.iter().filter(is_removed).cloned().collect();
        if nodes.is_empty() {
            Ok(())
        } else {
            Err(ConfigChangeError::MembersRemoved { region, nodes })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "
cluster = 'dev'
partitions = 8
[[region]]
id = 'eu'
node = [{ id = 'n1', http = 'a:1', quic = 'a:2' }, { id = 'n2', http = 'b:1', quic = 'b:2' }]
[[region]]
id = 'us'
node = [{ id = 'u1', http = 'u:1', quic = 'u:2' }]
";

    fn change(from: &str, to: &str) -> Result<(), ConfigChangeError> {
        assert!(TEXT.contains(from));
        let parse = |text: &str| ClusterConfig::parse("regions.toml", text).unwrap();
        let next = parse(&TEXT.replace(from, to));
        let members = ["n1".to_owned(), "n2".to_owned()];
        parse(TEXT).validate_reload(&next, "eu".parse().unwrap(), "n1".parse().unwrap(), &members)
    }

    #[test]
    fn nodes_zones_and_settings_may_change() {
        assert_eq!(change("dev", "dev"), Ok(()));
        let third = "quic = 'b:2' }, { id = 'n3', http = 'c:1', quic = 'c:2', zone = 'x' }]";
        assert_eq!(change("quic = 'b:2' }]", third), Ok(()));
        assert_eq!(
            change("partitions = 8", "partitions = 8\n[http]\nmax_staleness_ms = 7"),
            Ok(())
        );
        assert_eq!(change("'b:2'", "'b:3'"), Ok(()));
        assert_eq!(change("'b:2'", "'b:2', s3 = 'b:3'"), Ok(()));
    }

    #[test]
    fn unsafe_changes_are_rejected() {
        let rejection = |from, to| change(from, to).unwrap_err().to_string();
        for (from, to, expected) in [
            ("'dev'", "'prod'", "the name of the cluster cannot change"),
            (
                "partitions = 8",
                "partitions = 16",
                "the number of partitions cannot change",
            ),
            ("'a:2'", "'a:3'", "the QUIC address of this node has changed"),
            (
                "'a:2'",
                "'a:2', s3 = 'a:3'",
                "the S3 address of this node has changed",
            ),
            ("id = 'n1'", "id = 'n9'", "n1 is no longer listed in region eu"),
            (
                "id = 'n2'",
                "id = 'n9'",
                "omits current members of region eu (n2)",
            ),
            (
                "partitions = 8",
                "partitions = 8\n[storage]\nblock_cache_bytes = 16777216",
                "[storage] of this node has changed",
            ),
            (
                "partitions = 8",
                "partitions = 8\nhttps = {}",
                "[https] of this node has changed",
            ),
        ] {
            let error = rejection(from, to);
            assert!(error.contains(expected), "{error}");
        }
    }
}
