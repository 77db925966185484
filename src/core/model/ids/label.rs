//! Short names of regions, nodes, clusters, zones and tenants.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::ids::NameError;
use crate::model::limits;

/// A short lowercase label stored inline, so that IDs are `Copy` and version vectors need
/// no allocation per entry.
///
/// Unused bytes are zero, so the derived order is the lexicographic order of the text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Label([u8; limits::LABEL_BYTES_MAX]);

impl Label {
    fn parse(kind: &'static str, text: &str) -> Result<Self, NameError> {
        let bytes = text.as_bytes();
        let valid_character = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-';
        if bytes.is_empty()
            || bytes.len() > limits::LABEL_BYTES_MAX
            || bytes[0] == b'-'
            || !bytes.iter().all(valid_character)
        {
            return Err(NameError::Label {
                kind,
                given: text.to_owned(),
                max: limits::LABEL_BYTES_MAX,
            });
        }
        let mut inline = [0; limits::LABEL_BYTES_MAX];
        inline[..bytes.len()].copy_from_slice(bytes);
        Ok(Self(inline))
    }

    fn as_str(&self) -> &str {
        let len = self.0.iter().position(|b| *b == 0).unwrap_or(self.0.len());
        std::str::from_utf8(&self.0[..len]).expect("labels hold ASCII by construction")
    }
}

macro_rules! label_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Label);

        impl $name {
            #[must_use]
            pub fn as_str(&self) -> &str {
                self.0.as_str()
            }
        }

        impl FromStr for $name {
            type Err = NameError;

            fn from_str(text: &str) -> Result<Self, NameError> {
                Label::parse($kind, text).map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

label_type!(
    /// Name of a region: a failure domain with low internal latency that acts as a single logical
    /// replica for conflict resolution.
    RegionId,
    "region"
);
label_type!(
    /// Name of a node, which is one `atoll serve` process in one region. Unique within the cluster.
    NodeId,
    "node"
);
label_type!(
    /// Name of the cluster that certificates, data directories and links belong to.
    ClusterName,
    "cluster"
);
label_type!(
    /// Name of a failure domain within a region, such as a rack or an availability zone.
    Zone,
    "zone"
);
label_type!(
    /// Name of a tenant: a company or team that shares the cluster but is isolated from other
    /// tenants.
    Tenant,
    "tenant"
);
label_type!(
    /// Name of a placement: a subset of the regions that stores some namespaces.
    PlacementName,
    "placement"
);
label_type!(
    /// Name of an uploaded merge handler. Unique within a tenant.
    HandlerName,
    "handler"
);
label_type!(
    /// Name of a key for SSE-KMS. Unique within a tenant.
    KmsKeyName,
    "KMS key"
);
label_type!(
    /// Name of a `[[backup]]` in `regions.toml`.
    BackupName,
    "backup"
);
label_type!(
    /// Name of a `[[sink]]` in `regions.toml`.
    SinkName,
    "sink"
);
label_type!(
    /// Name of an identity provider in the configuration.
    ProviderName,
    "provider"
);
label_type!(
    /// Name of a durable consumer of a change feed, unique within its namespace.
    ConsumerName,
    "consumer"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_sort_lexicographically() {
        let mut names = ["b", "a-b", "a", "ab", "a0"].map(|t| t.parse::<RegionId>().unwrap());
        names.sort();
        assert_eq!(
            names.map(|n| n.as_str().to_owned()),
            ["a", "a-b", "a0", "ab", "b"]
        );
    }

    #[test]
    fn invalid_label_error_includes_kind() {
        for bad in [
            "",
            "-a",
            "A",
            "a_b",
            "a.b",
            &"x".repeat(limits::LABEL_BYTES_MAX + 1),
        ] {
            let error = bad.parse::<NodeId>().unwrap_err();
            assert!(error.to_string().contains("node"), "{error}");
        }
        assert!("x".repeat(limits::LABEL_BYTES_MAX).parse::<NodeId>().is_ok());
    }
}
