//! The text that `atoll serve DIR` prints once the node accepts requests.

use atoll_core::config::{Api, ClusterConfig, ConfigError, HostPort};
use atoll_core::model::ids::NodeId;

use super::directory::NodeDirectory;
use super::local::{local_address, url_of};
use super::provision::{AdminKey, FIRST_KEY_FILE};

/// Describes how to reach the node. Includes a secret only if this start generated it.
pub(super) fn banner(
    dir: &NodeDirectory,
    config: &ClusterConfig,
    id: NodeId,
    key: Option<&AdminKey>,
) -> Result<String, ConfigError> {
    let (region, node) = config.node(&id)?;
    let urls = |api: Api, advertised: &HostPort, listen: &HostPort, path: &str| {
        let public = config.public_url(region.id, api).map(ToString::to_string);
        let remote = public.unwrap_or_else(|| url_of(config, advertised));
        let local = url_of(config, &local_address(listen));
        if local == remote {
            return format!("{local}{path}");
        }
        format!("{local}{path}  (from other machines: {remote}{path})")
    };
    let mut rows = vec![(
        "Console",
        urls(Api::Http, &node.http, &node.http_listen, "/console/"),
    )];
    if let Some((advertised, listen)) = node.s3.as_ref().zip(node.s3_listen.as_ref()) {
        rows.push(("S3 endpoint", urls(Api::S3, advertised, listen, "")));
    }
    let key_file = dir.path().join(FIRST_KEY_FILE);
    rows.extend(key.map(|key| ("Access key", key.id.clone())));
    rows.extend(
        key.filter(|key| key.is_generated)
            .map(|key| ("Secret key", key.secret.clone())),
    );
    if key_file.exists() && key.is_none_or(|key| key.is_generated) {
        rows.push(("Key file", key_file.display().to_string()));
    }
    if config.https.is_some() {
        rows.push(("Cluster CA", dir.certs().join("ca.pem").display().to_string()));
    }
    let mut text = format!(
        "\nAtoll is running: node {id}, region {}, cluster {}\n\n",
        region.id, config.cluster
    );
    for (label, value) in rows {
        text.push_str(&format!("  {label:<12} {value}\n"));
    }
    text.push_str("\nTo add a region or a node, run `atoll invite --region NAME` on this machine.\n");
    Ok(text)
}
