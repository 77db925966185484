//! `atoll serve`: runs a single node, for production.

use std::error::Error;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use atoll_core::config::{ClusterConfig, ConfigError, HostPort, HostPortError};
use atoll_core::model::ids::{NameError, NodeId, RegionId};
use atoll_node::{ConfigFile, Node, NodeOptions, StartError};
use atoll_runtime::env::error_chain;
use atoll_services::admin::ReloadMode;
use clap::Args;
use clap::builder::OsStringValueParser;

use crate::node::signals::{ProcessSignals, ServerSignal};
use crate::node::telemetry::TelemetryArgs;

/// Arguments of `atoll serve`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  atoll certs init --cluster my-cluster --dir certs
  atoll certs issue --region us-east --node us-east-1 --dir certs
  atoll serve --config regions.toml --region us-east --node us-east-1 --data /var/lib/atoll --certs certs

Ctrl-C or SIGTERM shuts down gracefully, and a second signal exits immediately. Acknowledged writes are safe in both cases.
SIGHUP reloads regions.toml, the certificates and auth.key, like `atoll config reload`.
After SIGTERM, probes return 503 for [http] drain_ms before requests are rejected, so that load balancers can route traffic elsewhere.")]
pub(crate) struct ServeArgs {
    /// Cluster configuration file
    #[arg(long, value_name = "FILE", default_value = "regions.toml")]
    config: PathBuf,
    /// The region of this node
    #[arg(long, value_name = "REGION")]
    region: RegionId,
    /// Name of this node in regions.toml
    #[arg(long, value_name = "NODE")]
    node: NodeId,
    /// Data directory of this node; created if missing
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Directory with ca.pem, NODE.pem, NODE.key and the files named in the `https` table; changes
    /// take effect within seconds [default: `certs` next to the configuration file]
    #[arg(long, value_name = "DIR", env = "ATOLL_CERTS", value_parser = OsStringValueParser::new())]
    certs: Option<OsString>,
    /// Override a region's address from regions.toml, for example to use `atoll wan`; can be
    /// repeated
    ///
    /// For a region with several nodes, specify each as NODE=HOST:PORT. Peers are still
    /// authenticated by their certificates.
    #[arg(long, value_name = "REGION=HOST:PORT", value_parser = parse_peer)]
    peer: Vec<(RegionId, HostPort)>,
    /// Start a new incarnation of the region
    ///
    /// A region does this automatically when its data directories may have been restored from a
    /// snapshot. Use this option if `atoll status` recommends it, or after restoring a snapshot of
    /// a region that has bounded counters, whose rights it freezes.
    #[arg(long)]
    new_incarnation: bool,
    /// Start with no data, to bootstrap a new cluster before all regions are running
    ///
    /// A node with an empty data directory resyncs from the other regions, and starts empty only
    /// after all of them have reported having no data. Use this option if one of them is not
    /// reachable yet. If that region does have data, this node reports the data to clients as
    /// nonexistent.
    #[arg(long)]
    start_empty: bool,
    /// Reject a configuration that serves plain HTTP to other machines or writes an unencrypted
    /// backup, instead of logging a warning
    #[arg(long, env = "ATOLL_REQUIRE_ENCRYPTION")]
    require_encryption: bool,
    #[command(flatten)]
    telemetry: TelemetryArgs,
    /// Offset the system clock to simulate clock skew
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 0,
        allow_negative_numbers = true,
        hide = true
    )]
    clock_offset_ms: i64,
}

fn parse_peer(text: &str) -> Result<(RegionId, HostPort), String> {
    let (region, address) = text.split_once('=').ok_or("use REGION=HOST:PORT")?;
    let region = region.parse().map_err(|error: NameError| error.to_string())?;
    let address = address
        .parse()
        .map_err(|error: HostPortError| error.to_string())?;
    Ok((region, address))
}

impl ServeArgs {
    /// Runs the node until a signal arrives.
    pub(crate) fn run(self) -> ExitCode {
        let telemetry = self.telemetry.clone();
        super::run(|| telemetry.start_logs(), |signals| self.serve(signals))
    }

    async fn serve(self, mut signals: ProcessSignals) -> Result<(), Box<dyn Error>> {
        let path = self.config.clone();
        let region = self.region;
        let peers = self.peer;
        let checked_node = self.require_encryption.then_some(self.node);
        let load = move || load(&path, &region, &peers, checked_node);
        let mut config = load()?;
        let traces = self.telemetry.start_traces()?;
        let default_certs_dir = self
            .config
            .parent()
            .map_or_else(|| PathBuf::from("certs"), |dir| dir.join("certs"));
        let options = NodeOptions {
            region: self.region,
            node: self.node,
            data: self.data,
            // Treat an empty environment variable as unset.
            certificates: self
                .certs
                .filter(|dir| !dir.is_empty())
                .map_or(default_certs_dir, PathBuf::from),
            clock_offset_ms: self.clock_offset_ms,
            new_incarnation: self.new_incarnation,
            start_empty: self.start_empty,
            tracing: traces.options(),
            nodes_in_process: 1,
            dev_cluster: None,
        };
        let file = ConfigFile::new(
            config.clone(),
            self.region,
            self.node,
            &options.certificates,
            Box::new(load),
        );
        let starting = Node::start(&config, options, Arc::<ConfigFile>::clone(&file));
        let mut node = tokio::select! {
            started = starting => started?,
            () = signals.wait_for_shutdown() => return Ok(()),
        };
        tracing::info!(node = %node.id(), region = %node.region(), url = %node.url(), "serving");
        warn_if_unencrypted(&config, self.node);
        let signal = loop {
            let next = tokio::select! {
                signal = signals.next() => match signal {
                    ServerSignal::HangUp => {
                        node.request_reload();
                        continue;
                    }
                    signal => break signal,
                },
                next = file.reload_requested() => next,
            };
            if reload_or_roll_back(&mut node, &file, &config, &next).await? {
                config = next;
            }
        };
        tracing::info!(node = %node.id(), "stopping: waiting for in-flight requests");
        let stopping = async {
            if signal == ServerSignal::Terminate {
                node.drain().await;
            }
            node.stop().await;
        };
        signals.finish_or_exit(Box::pin(stopping)).await;
        traces.finish().await;
        Ok(())
    }
}

/// Loads the configuration. If `checked_node` is set, that node must pass [`check_encryption`].
fn load(
    path: &Path,
    local_region: &RegionId,
    peers: &[(RegionId, HostPort)],
    checked_node: Option<NodeId>,
) -> Result<ClusterConfig, ConfigError> {
    let mut config = ClusterConfig::load(path)?;
    for (region, address) in peers {
        config.override_peer_address(local_region, region, address)?;
    }
    if let Some(node) = checked_node {
        check_encryption(&config, node)?;
    }
    Ok(config)
}

/// Checks that node `id` serves plain HTTP only on loopback addresses, and that the cluster writes
/// only encrypted backups.
fn check_encryption(config: &ClusterConfig, id: NodeId) -> Result<(), ConfigError> {
    let (_, node) = config.node(&id)?;
    for address in std::iter::once(&node.http_listen).chain(&node.s3_listen) {
        if config.https.is_none() && !address.is_loopback() {
            return Err(ConfigError::UnencryptedListener(address.clone()));
        }
    }
    for backup in &config.backups {
        if backup.region.is_some() && backup.target.key_file.is_none() {
            return Err(ConfigError::UnencryptedBackup(backup.name.to_string()));
        }
    }
    Ok(())
}

fn warn_if_unencrypted(config: &ClusterConfig, id: NodeId) {
    if let Err(error) = check_encryption(config, id) {
        tracing::warn!(node = %id, %error, "the configuration exposes unencrypted data");
    }
}

/// Applies a new configuration, rolling back to the previous one on failure. Returns whether the
/// new configuration was applied.
async fn reload_or_roll_back(
    node: &mut Node,
    file: &ConfigFile,
    previous: &ClusterConfig,
    next: &ClusterConfig,
) -> Result<bool, StartError> {
    let id = node.id();
    tracing::info!(node = %id, "regions.toml or the certificates have changed; requests are paused during the reload");
    let Err(error) = node.reload(next, file.reload_mode()).await else {
        tracing::info!(node = %id, "reloaded regions.toml and the certificates");
        warn_if_unencrypted(next, id);
        file.record(Ok(()));
        return Ok(true);
    };
    let reason = error_chain(&error);
    tracing::error!(node = %id, error = reason, "cannot apply the new regions.toml or certificates; rolling back to the previous regions.toml");
    // A rejected auth.key has changed nothing, and would be rejected again.
    if !matches!(error, StartError::AuthKeyInUse(_)) {
        node.reload(previous, ReloadMode::KeepIncarnation).await?;
    }
    file.record(Err(reason));
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_is_required_for_public_listeners_and_written_backups() {
        let backup = "[[backup]]\nname = 'main'\ntarget = '/backup'";
        for (extra, is_accepted) in [
            (String::new(), true),
            ("http_listen = '0.0.0.0:80'".to_owned(), false),
            ("s3 = '10.0.0.1:90'".to_owned(), false),
            ("http_listen = '0.0.0.0:80'\n[https]".to_owned(), true),
            (format!("{backup}\nregion = 'us'"), false),
            (format!("{backup}\nregion = 'us'\nkey_file = '/key'"), true),
            (format!("{backup}\nread_only = true"), true),
        ] {
            let text = format!(
                "cluster = 'test'\n[[region]]\nid = 'us'\n[[region.node]]\nid = 'us-1'\n\
                 http = '127.0.0.1:80'\nquic = '127.0.0.1:70'\n{extra}"
            );
            let config = ClusterConfig::parse("regions.toml", &text).unwrap();
            let checked = check_encryption(&config, "us-1".parse().unwrap());
            assert_eq!(checked.is_ok(), is_accepted, "{extra}");
        }
    }

    #[test]
    fn peer_parses_region_and_address() {
        let (region, address) = parse_peer("eu-west=[::1]:9001").unwrap();
        assert_eq!((region.as_str(), address.port()), ("eu-west", 9001));
        for bad in [
            "eu-west",
            "eu-west=9001",
            "EU=127.0.0.1:1",
            "=127.0.0.1:1",
            "eu-west=127.0.0.1:0",
        ] {
            assert!(parse_peer(bad).is_err(), "{bad}");
        }
    }
}
