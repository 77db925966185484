//! Prepares the directory of `atoll serve DIR` for a start (decision 0138).

use std::error::Error;
use std::fmt::Display;
use std::fs;
use std::net::UdpSocket;
use std::time::SystemTime;

use atoll_auth::AuthKey;
use atoll_core::config::{ClusterConfig, Setting, Settings};
use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use atoll_core::model::limits;
use atoll_net::certificates::{CertificateDir, NodeName, OnlineCa, ensure_certificates};
use atoll_runtime::env::{Entropy as _, SystemClock, SystemEntropy};
use atoll_services::join::{JoinToken, TokenError};
use clap::Args;
use toml::Table;

use super::addresses::{AddressArgs, Addresses, detect_host, replace_field};
use super::directory::{LocalEndpoint, NodeDirectory, NodeIdentity, NodeState, write_private};
use super::join::{Joiner, check_no_interrupted_join};
use super::local::{local_address, url_of};
use super::shared;
use crate::error::CliError;

const DEFAULT_REGION: &str = "main";
/// The source of a changed address until the cluster's configuration has that address.
const NEW_ADDRESS: &str = "address options";

/// The options of `atoll serve` that are saved in the node's directory.
#[derive(Debug, Args)]
pub(super) struct SetupArgs {
    /// Join an existing cluster with a token from `atoll invite`; later starts can repeat the token
    #[arg(
        long,
        value_name = "TOKEN",
        env = "ATOLL_JOIN",
        hide_env_values = true,
        conflicts_with = "data"
    )]
    join: Option<String>,
    /// The region of this node [default: main]
    #[arg(long, value_name = "REGION", env = "ATOLL_REGION")]
    pub(super) region: Option<RegionId>,
    /// Name of this node [default: REGION-1]
    #[arg(long, value_name = "NODE", env = "ATOLL_NODE")]
    pub(super) node: Option<NodeId>,
    /// Name of a new cluster [default: `atoll-` and a random suffix]
    #[arg(long, value_name = "NAME", env = "ATOLL_CLUSTER")]
    cluster: Option<ClusterName>,
    /// Number of partitions of a new cluster [default: 128]
    #[arg(long, value_name = "N", env = "ATOLL_PARTITIONS")]
    partitions: Option<u32>,
    #[command(flatten)]
    pub(super) addresses: AddressArgs,
    /// When the HTTPS ports of a node in DIR also accept plain HTTP [default: loopback]
    #[arg(long, value_name = "WHEN", env = "ATOLL_PLAIN_HTTP", value_parser = ["never", "loopback", "always"])]
    plain_http: Option<String>,
}

impl SetupArgs {
    /// Parses `--join`. An empty token is an error, because a failed `atoll invite` in a script must
    /// not result in a new cluster.
    pub(super) fn token(&self) -> Result<Option<JoinToken>, TokenError> {
        self.join.as_deref().map(str::parse).transpose()
    }

    /// Creates or updates the files in `dir`, which the caller must have locked.
    pub(super) async fn prepare(
        &self,
        dir: &NodeDirectory,
        overrides: Vec<Setting>,
        clock: SystemClock,
    ) -> Result<NodeState, Box<dyn Error>> {
        if let Some(Setting { key, .. }) = overrides
            .iter()
            .find(|setting| ["cluster", "partitions"].contains(&setting.key.as_str()))
        {
            return Err(CliError::Usage(format!(
                "{key} cannot be overridden for one run: use --{key} at the first start"
            ))
            .into());
        }
        let detected = detect_host();
        let joiner = self.token()?.map(|token| Joiner {
            token,
            dir,
            region: self.region,
            node: self.node,
            addresses: &self.addresses,
            overrides: &overrides,
            clock,
        });
        let existing = match dir.state()? {
            None if dir.is_configured() => Some(self.adopt(dir)?),
            state => state,
        };
        let mut state = match (existing, joiner) {
            (Some(state), Some(joiner)) => {
                Box::pin(joiner.rejoin(&state, &detected)).await?;
                state
            }
            (Some(state), None) => state,
            (None, Some(joiner)) => Box::pin(joiner.join(&detected)).await?,
            (None, None) => self.first_start(dir, &detected)?,
        };
        check_unchanged("region", self.region, &state.region)?;
        check_unchanged("node", self.node, &state.node)?;
        self.update_overrides(&mut state, overrides);
        if shared::open_store(dir, state.node)?.revision() > 0 {
            shared::drop_cluster_wide(dir, &mut state);
        }
        let config = dir.settings(&state)?.config;
        check_unchanged("cluster", self.cluster, &config.cluster)?;
        check_unchanged(
            "partitions",
            self.partitions.map(|count| count as usize),
            &config.partitions.ids().count(),
        )?;
        let addresses = self.update_addresses(dir, &mut state, &config, &detected)?;
        let name = NodeName {
            cluster: config.cluster,
            region: state.region,
            node: state.node,
        };
        ensure_certificates(
            &CertificateDir::new(dir.certs()),
            name,
            &addresses.hosts(),
            SystemTime::now(),
        )?;
        dir.save(&state)?;
        Ok(state)
    }

    fn first_start(&self, dir: &NodeDirectory, detected: &str) -> Result<NodeState, Box<dyn Error>> {
        check_no_interrupted_join(dir)?;
        let addresses = self.addresses.for_new_node(detected);
        addresses.check_available()?;
        dir.begin_first_start()?;
        let mut state = NodeState::from(self.create_cluster(dir, &addresses)?);
        state.needs_first_key = true;
        state.detected_host = Some(detected.to_owned());
        Ok(state)
    }

    /// Writes the configuration, the CA and the secret of a new cluster.
    fn create_cluster(
        &self,
        dir: &NodeDirectory,
        addresses: &Addresses,
    ) -> Result<NodeIdentity, Box<dyn Error>> {
        let random_name = format!("atoll-{:06x}", SystemEntropy.next_u64() >> 40);
        let cluster = self
            .cluster
            .map_or_else(|| random_name.parse::<ClusterName>(), Ok)?;
        let region = self
            .region
            .map_or_else(|| DEFAULT_REGION.parse::<RegionId>(), Ok)?;
        let node = self
            .node
            .map_or_else(|| format!("{region}-1").parse::<NodeId>(), Ok)?;
        let partitions = self.partitions.unwrap_or(limits::NEW_CLUSTER_PARTITIONS);
        let text = format!(
            "# Created by `atoll serve`. Change settings with `atoll config set`.\n\
             cluster = \"{cluster}\"\npartitions = {partitions}\n\n\
             [https]\nplain_http = \"loopback\"\n\n\
             [[region]]\nid = \"{region}\"\n\n\
             [[region.node]]\n{}",
            addresses.node_table(node)
        );
        ClusterConfig::parse("the new configuration", &text)?;
        let certs = dir.certs();
        if certs.exists() {
            // An interrupted first start left these files, possibly with other names in them.
            fs::remove_dir_all(&certs).map_err(|error| CliError::file("remove", &certs, error))?;
        }
        OnlineCa::create(&CertificateDir::new(certs), cluster)?;
        AuthKey::create(&dir.auth_key())?;
        write_private(&dir.config(), &text)?;
        Ok(NodeIdentity { region, node })
    }

    /// Uses an existing configuration, such as the result of `atoll backup secrets unpack`. This
    /// requires `--node`, because the node's data could be in another directory.
    fn adopt(&self, dir: &NodeDirectory) -> Result<NodeState, CliError> {
        let node = self.node.ok_or_else(|| {
            CliError::Usage(format!(
                "{} has a configuration, but no node.toml: add --node NODE to run that node with its data in {}, \
                 or use --config and --data if the data is elsewhere",
                dir.path().display(),
                dir.data().display()
            ))
        })?;
        let config = ClusterConfig::load(&dir.config())?;
        let (region, entry) = config.node(&node)?;
        let mut state = NodeState::from(NodeIdentity {
            region: region.id,
            node,
        });
        // A replacement machine usually has another IP address.
        state.detected_host = entry.http.ip().map(|ip| ip.to_string());
        Ok(state)
    }

    fn update_overrides(&self, state: &mut NodeState, mut overrides: Vec<Setting>) {
        state.plain_http = self.plain_http.clone().or(state.plain_http.take());
        if let Some(value) = state.plain_http.clone() {
            let source = "--plain-http or ATOLL_PLAIN_HTTP".to_owned();
            overrides.insert(
                0,
                Setting {
                    key: "https.plain_http".to_owned(),
                    value,
                    source,
                },
            );
        }
        for Setting { key, source, .. } in &state.overrides {
            if source != NEW_ADDRESS && overrides.iter().all(|setting| setting.key != *key) {
                tracing::warn!(%key, %source, "an override from the previous start no longer applies");
            }
        }
        state.overrides = overrides;
    }

    /// Writes changed addresses to `regions.toml`, and returns the addresses in effect.
    fn update_addresses(
        &self,
        dir: &NodeDirectory,
        state: &mut NodeState,
        config: &ClusterConfig,
        detected: &str,
    ) -> Result<Addresses, Box<dyn Error>> {
        let node = state.node;
        let current = Addresses::of(config.node(&node)?.1);
        // Once other nodes depend on the address, a new default route must not change it.
        let outdated = state
            .detected_host
            .as_deref()
            .filter(|_| config.nodes().count() == 1);
        let old_fields = current.node_table(node);
        let new_fields = self.addresses.apply(current, outdated, detected).node_table(node);
        let path = dir.config();
        let original = fs::read_to_string(&path).map_err(|error| CliError::file("read", &path, error))?;
        let mut text = original.clone();
        let is_shared = shared::open_store(dir, node)?.revision() > 0;
        for (field, value) in new_fields.iter().filter(|_| new_fields != old_fields) {
            let key = format!("node.{field}");
            if state.overrides.iter().any(|setting| setting.key == key) {
                continue;
            }
            if is_shared {
                state.overrides.push(Setting {
                    key,
                    value: value.to_string(),
                    source: NEW_ADDRESS.to_owned(),
                });
                continue;
            }
            text = match replace_field(&text, node, field, value) {
                Some(edited) => edited,
                None => {
                    let mut file: Table = text.parse()?;
                    let setting = Setting {
                        key,
                        value: value.to_string(),
                        source: String::new(),
                    };
                    setting.apply(&mut file, Some(node))?;
                    file.to_string()
                }
            };
        }
        let updated = Settings::parse("the new configuration", &text, Some(node), &state.overrides)?.config;
        let (_, entry) = updated.node(&node)?;
        state.endpoint = Some(LocalEndpoint {
            cluster: updated.cluster,
            url: url_of(&updated, &local_address(&entry.http_listen)),
            advertised: entry.http.to_string(),
        });
        let addresses = Addresses::of(entry);
        addresses.check_available()?;
        if text != original {
            write_private(&path, &text)?;
            tracing::info!(%node, "saved the new addresses of this node");
        }
        if self.addresses.advertise.is_some() {
            state.detected_host = None;
        } else if outdated.is_some() {
            state.detected_host = Some(detected.to_owned());
        } else if state.detected_host.as_deref() == Some(entry.quic.host())
            && UdpSocket::bind((entry.quic.host(), 0)).is_err()
        {
            tracing::warn!(
                advertised = entry.quic.host(),
                detected,
                "this machine no longer has its advertised address: restart the node with --advertise HOST"
            );
        }
        Ok(addresses)
    }
}

fn check_unchanged<T: PartialEq + Display>(
    option: &str,
    given: Option<T>,
    saved: &T,
) -> Result<(), CliError> {
    match given {
        Some(given) if given != *saved => Err(CliError::Usage(format!(
            "this node was created with --{option} {saved}, which cannot change to {given}: omit --{option} and \
             ATOLL_{}, or use a new directory for a new node",
            option.to_ascii_uppercase()
        ))),
        _ => Ok(()),
    }
}
