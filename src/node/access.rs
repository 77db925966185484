//! Derives a node's access rules from the configuration, the presence of `auth.key`, and whether
//! the node is reachable from other machines.

use std::net::SocketAddr;
use std::sync::Arc;

use atoll_auth::AuthKey;
use atoll_auth::oidc::Providers;
use atoll_cluster::metadata::AccessRules;
use atoll_core::config::{ClusterConfig, HostPort, NodeConfig};
use atoll_core::model::security::Role;

use crate::options::NodeOptions;
use crate::start_error::StartError;

/// Builds the access rules for a node that serves HTTP on `address`.
///
/// # Errors
/// Fails if the node is reachable from other machines and neither `auth.key` nor `auth.anonymous`
/// is set up.
pub(super) fn access_rules(
    cluster: &ClusterConfig,
    options: &NodeOptions,
    address: SocketAddr,
) -> Result<AccessRules, StartError> {
    let (_, node) = cluster.node(&options.node)?;
    let auth_key = AuthKey::load(&options.certificates.join(atoll_auth::FILE_NAME))?;
    if auth_key.is_none() && !cluster.oidc.is_empty() {
        return Err(StartError::OidcWithoutAuthKey {
            dir: options.certificates.clone(),
        });
    }
    // A trusted proxy forwards requests from other machines.
    let behind_proxy = (!cluster.proxy.trusted.is_empty()).then(|| node.http.clone());
    let exposed = exposed_address(node, address).or(behind_proxy);
    let (anonymous_role, names) = match (cluster.auth.anonymous, &exposed) {
        (Some(anonymous_role), _) => (anonymous_role, None),
        (None, _) if auth_key.is_some() => (None, None),
        (None, None) => {
            let advertised = cluster
                .nodes()
                .flat_map(|(_, node)| std::iter::once(&node.http).chain(&node.s3));
            let names = advertised.map(|address| address.host().to_owned());
            (Some(Role::Admin), Some(names.collect()))
        }
        (None, Some(address)) => {
            return Err(StartError::AuthNotConfigured {
                node: node.id,
                address: address.clone(),
                dir: options.certificates.clone(),
            });
        }
    };
    if let Some(address) = exposed
        && anonymous_role == Some(Role::Admin)
    {
        tracing::warn!(node = %node.id, %address, "anonymous clients have admin access to this node, as set by auth.anonymous in regions.toml");
    }
    Ok(AccessRules {
        anonymous_role,
        anonymous_limit: cluster.auth.anonymous_limit,
        allowed_hosts: names,
        auth_key: auth_key.map(Arc::new),
        max_iam_age: cluster.auth.max_iam_age,
        providers: Arc::new(Providers::new(&cluster.oidc, &options.data)),
    })
}

/// Returns an HTTP or S3 listen address that other machines can reach, or `None` if the node is
/// loopback-only.
fn exposed_address(node: &NodeConfig, http: SocketAddr) -> Option<HostPort> {
    let http = HostPort::from(http);
    let s3 = node.s3_listen.iter().zip(&node.s3);
    // A loopback listener with a non-loopback advertised address is behind a proxy.
    let is_exposed =
        |(address, advertised): &(&HostPort, &HostPort)| !address.is_loopback() || !advertised.is_loopback();
    let open = std::iter::once((&http, &node.http)).chain(s3).find(is_exposed);
    open.map(|(address, _)| address.clone())
}

#[cfg(test)]
mod tests {
    use atoll_runtime::telemetry::TraceOptions;

    use super::*;

    fn rules(http: &str, address: &str, tables: &str, has_key: bool) -> Result<AccessRules, StartError> {
        let dir = tempfile::tempdir().unwrap();
        if has_key {
            AuthKey::create(&dir.path().join(atoll_auth::FILE_NAME)).unwrap();
        }
        let text = format!(
            "cluster = 'test'\nregion = [{{ id = 'us', node = [{{ id = 'us-1', http = '{http}', quic = 'a:1' }}] }}]\n{tables}"
        );
        let cluster = ClusterConfig::parse("regions.toml", &text).unwrap();
        let options = NodeOptions {
            region: "us".parse().unwrap(),
            node: "us-1".parse().unwrap(),
            data: dir.path().to_owned(),
            certificates: dir.path().to_owned(),
            clock_offset_ms: 0,
            new_incarnation: false,
            start_empty: false,
            tracing: TraceOptions::default(),
            nodes_in_process: 1,
            dev_cluster: None,
        };
        access_rules(&cluster, &options, address.parse().unwrap())
    }

    #[test]
    fn only_loopback_node_allows_anonymous_by_default() {
        for (http, address) in [
            ("127.0.0.1:80", "127.0.0.1:80"),
            ("localhost:80", "[::1]:80"),
            ("127.0.0.2:80", "[::ffff:127.0.0.2]:80"),
        ] {
            let rules = rules(http, address, "", false).unwrap();
            assert!(
                rules.anonymous_role == Some(Role::Admin) && rules.allowed_hosts.is_some(),
                "{http}"
            );
        }
        for (http, address) in [
            ("127.0.0.1:80", "0.0.0.0:80"),
            ("127.0.0.1:80", "[::]:80"),
            ("10.0.0.1:80", "10.0.0.1:80"),
            // Behind a public reverse proxy.
            ("atoll.example.org:80", "127.0.0.1:80"),
        ] {
            let error = rules(http, address, "", false).unwrap_err().to_string();
            assert!(
                error.contains("atoll key init --dir") && error.contains("anonymous"),
                "{error}"
            );
            assert_eq!(rules(http, address, "", true).unwrap().anonymous_role, None);
            let configured = rules(http, address, "[auth]\nanonymous = 'reader'", false).unwrap();
            assert_eq!(configured.anonymous_role, Some(Role::Reader));
        }
    }

    #[test]
    fn public_s3_address_exposes_node() {
        let with_s3 = |s3: &str, has_key| {
            let http = format!("127.0.0.1:80', {s3}, zone = 'a");
            rules(&http, "127.0.0.1:80", "", has_key)
        };
        let private = with_s3("s3 = 'localhost:90', s3_listen = '127.0.0.1:90'", false).unwrap();
        assert_eq!(private.anonymous_role, Some(Role::Admin));
        for s3 in [
            "s3 = '10.0.0.1:90'",
            "s3 = '127.0.0.1:90', s3_listen = '0.0.0.0:90'",
            "s3 = 's3.example.org:90', s3_listen = '127.0.0.1:90'",
        ] {
            let error = with_s3(s3, false).unwrap_err().to_string();
            assert!(
                error.contains(":90") && error.contains("atoll key init"),
                "{error}"
            );
            assert_eq!(with_s3(s3, true).unwrap().anonymous_role, None);
        }
    }

    #[test]
    fn auth_key_disables_default_anonymous_access() {
        let closed = rules("127.0.0.1:80", "127.0.0.1:80", "", true).unwrap();
        assert_eq!(closed.anonymous_role, None);
        assert!(closed.auth_key.is_some());
    }
}
