//! `atoll serve`: one node, as in production.

use std::error::Error;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use clap::builder::OsStringValueParser;

use crate::cli::node::signals::{Asked, Signals};
use crate::cli::node::telemetry::TelemetryArgs;
use crate::config::host_port::HostPortError;
use crate::config::{ClusterConfig, ConfigError, HostPort};
use crate::model::ids::{NameError, NodeId, RegionId};
use crate::node::{ConfigFile, Node, NodeOptions, StartError};
use crate::ports::error_chain;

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
    /// The cluster's configuration
    #[arg(long, value_name = "FILE", default_value = "regions.toml")]
    config: PathBuf,
    /// The region of this node
    #[arg(long, value_name = "REGION")]
    region: RegionId,
    /// This node, as in regions.toml
    #[arg(long, value_name = "NODE")]
    node: NodeId,
    /// Folder for this node's data; created if missing
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Folder with ca.pem, NODE.pem and NODE.key, and the files of the table `https`; what changes there is used within seconds [default: `certs` beside the configuration]
    #[arg(long, value_name = "DIR", env = "ATOLL_CERTS", value_parser = OsStringValueParser::new())]
    certs: Option<OsString>,
    /// Dial a region there instead of at its address in regions.toml, as through `atoll wan`; may be given several times
    ///
    /// Where the region has several nodes, each is named by itself: NODE=HOST:PORT. Who answers is checked by its certificate
    /// all the same.
    #[arg(long, value_name = "REGION=HOST:PORT", value_parser = parse_peer)]
    peer: Vec<(RegionId, HostPort)>,
    /// Start a new incarnation of the region
    ///
    /// A region does this automatically when its data directories may have been restored from a
    /// snapshot. Use this option only if `atoll status` recommends it.
    #[arg(long)]
    new_incarnation: bool,
    /// Begin with no data, where no region of the cluster has any yet and others start later
    ///
    /// A node with an empty data folder gets everything from the other regions. When none of them has data it begins empty by itself,
    /// once each has said so. Give this if one of them cannot be reached yet. If it does have data, clients are told here that there
    /// is none.
    #[arg(long)]
    begin_empty: bool,
    #[command(flatten)]
    telemetry: TelemetryArgs,
    /// Add this to the system's clock: for drills that show what a wrong clock does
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
    /// Runs the node until a signal.
    pub(crate) fn run(self) -> ExitCode {
        let telemetry = self.telemetry.clone();
        super::run(|| telemetry.start_logs(), |signals| self.serve(signals))
    }

    async fn serve(self, mut signals: Signals) -> Result<(), Box<dyn Error>> {
        let (path, region, peers) = (self.config.clone(), self.region, self.peer);
        let load = move || load(&path, &region, &peers);
        let mut config = load()?;
        let traces = self.telemetry.start_traces()?;
        let beside = self
            .config
            .parent()
            .map_or_else(|| PathBuf::from("certs"), |folder| folder.join("certs"));
        let options = NodeOptions {
            region: self.region,
            node: self.node,
            data: self.data,
            // Empty is what is left of a variable that nobody has filled.
            certificates: self
                .certs
                .filter(|folder| !folder.is_empty())
                .map_or(beside, PathBuf::from),
            clock_offset_ms: self.clock_offset_ms,
            new_incarnation: self.new_incarnation,
            begin_empty: self.begin_empty,
            tracing: traces.options(),
            nodes_in_process: 1,
        };
        let own = (self.region, self.node);
        let file = ConfigFile::new(config.clone(), own, &options.certificates, Box::new(load));
        let starting = Node::start(&config, options, Arc::<ConfigFile>::clone(&file));
        let mut node = tokio::select! {
            started = starting => started?,
            () = signals.end() => return Ok(()),
        };
        tracing::info!(node = %node.id(), region = %node.region(), url = %node.url(), "serving");
        let signal = loop {
            let next = tokio::select! {
                signal = signals.next() => match signal {
                    Asked::HangUp => {
                        node.read_files();
                        continue;
                    }
                    signal => break signal,
                },
                next = file.wanted() => next,
            };
            if go_over(&mut node, &file, &config, &next).await? {
                config = next;
            }
        };
        tracing::info!(node = %node.id(), "stopping: waiting for in-flight requests");
        let stopping = async {
            if signal == Asked::Terminate {
                node.drain().await;
            }
            node.stop().await;
        };
        signals.or_at_once(stopping).await;
        traces.finish().await;
        Ok(())
    }
}

fn load(path: &Path, own: &RegionId, peers: &[(RegionId, HostPort)]) -> Result<ClusterConfig, ConfigError> {
    let mut config = ClusterConfig::load(path)?;
    for (region, address) in peers {
        config.dial_at(own, region, address)?;
    }
    Ok(config)
}

/// Goes over to another configuration; where that fails, back to the one before. Whether it has gone over.
async fn go_over(
    node: &mut Node,
    file: &ConfigFile,
    before: &ClusterConfig,
    next: &ClusterConfig,
) -> Result<bool, StartError> {
    let id = node.id();
    tracing::info!(node = %id, "regions.toml or the certificates have changed; requests are paused during the reload");
    let Err(error) = node.reload(next).await else {
        tracing::info!(node = %id, "reloaded regions.toml and the certificates");
        file.record(Ok(()));
        return Ok(true);
    };
    let why = error_chain(&error);
    tracing::error!(node = %id, error = why, "cannot apply the new regions.toml or certificates; rolling back to the previous regions.toml");
    node.reload(before).await?;
    file.record(Err(why));
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_a_region_and_an_address() {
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
