//! `atoll dev`: runs all regions of a regions.toml in one process, each with its own directory,
//! ports and actors.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_auth::{ANONYMOUS_ID, ANONYMOUS_SECRET};
use atoll_core::config::{ClusterConfig, ConfigError};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::limits;
use atoll_net::certificates::{CertificateDir, ensure_dev_certificates};
use atoll_node::{DevCluster, Node, NodeOptions, StartError, version_of};
use atoll_runtime::env::error_chain;
use atoll_services::admin::FixedConfiguration;
use clap::Args;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use crate::devtools::wan::{self, DEFAULT_CONTROL, RelayOptions, WanRelay};
use crate::error::note;
use crate::node;
use crate::node::signals::ProcessSignals;
use crate::node::telemetry::{TelemetryArgs, Traces};
use crate::output::print_line;

/// Name of the marker file in directories created by `atoll dev`. `--fresh` deletes a directory
/// only if it contains this file.
const MARKER: &str = "atoll-dev";

/// Time to wait for the remaining nodes to finish starting after one node has failed to start.
/// Nodes that start in time are shut down gracefully. The wait is limited because a node may be
/// blocked on the failed node.
const STARTUP_GRACE: Duration = Duration::from_secs(5);

/// Arguments of `atoll dev`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll dev                  start, keeping any existing data
  atoll dev --fresh          start empty
  atoll dev --nodes 3        run three nodes in each region
  atoll dev --wan            simulate the inter-region latencies in regions.toml

Ctrl-C shuts down gracefully. A second Ctrl-C exits immediately.")]
pub(crate) struct DevArgs {
    /// Cluster configuration file [default: ./regions.toml, or else three built-in regions]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for the data and certificates of all regions
    #[arg(long, value_name = "DIR", default_value = ".atoll")]
    data: PathBuf,
    /// Remove the data of an earlier run first
    #[arg(long)]
    fresh: bool,
    /// Run N nodes in each region, adding to the configured nodes as needed
    ///
    /// Extra nodes are derived from the first: us-east-2 uses the ports of us-east-1 plus 100, and
    /// so on. N is 1 to 9. Each partition has at most 7 voting replicas; any other replicas are
    /// non-voting.
    #[arg(long, value_name = "N", value_parser = parse_nodes)]
    nodes: Option<usize>,
    /// Route inter-region traffic through a relay that simulates the configured link conditions
    #[arg(long)]
    wan: bool,
    /// Address of the relay's control API, for `atoll wan set`, `cut`, `heal` and `show`
    #[arg(long, value_name = "IP:PORT", default_value = DEFAULT_CONTROL, requires = "wan")]
    wan_control: SocketAddr,
    #[command(flatten)]
    telemetry: TelemetryArgs,
    /// Offset the clock of one region, as REGION=MS, to simulate clock skew
    #[arg(long, value_name = "REGION=MS", value_parser = parse_offset, hide = true)]
    clock_offset: Vec<(RegionId, i64)>,
}

fn parse_nodes(text: &str) -> Result<usize, String> {
    let max = limits::DEV_NODES_MAX;
    let parsed = text.parse().ok().filter(|nodes| (1..=max).contains(nodes));
    parsed.ok_or_else(|| format!("use a number from 1 to {max}"))
}

fn parse_offset(text: &str) -> Result<(RegionId, i64), String> {
    let (region, ms) = text.split_once('=').ok_or("use REGION=MS")?;
    let region = region
        .parse()
        .map_err(|error: atoll_core::model::ids::NameError| error.to_string())?;
    Ok((
        region,
        ms.parse()
            .map_err(|error| format!("{ms:?} is not a number of milliseconds: {error}"))?,
    ))
}

/// Errors from starting the development cluster.
#[derive(Debug, thiserror::Error)]
enum DevError {
    #[error(
        "{path} was not created by `atoll dev`, so --fresh does not remove it: choose another \
         directory with --data, or remove it yourself"
    )]
    NotDevDir { path: PathBuf },
    #[error("cannot prepare the directory {path}")]
    PrepareDir { path: PathBuf, source: std::io::Error },
    #[error("node {node} of region {region} did not start")]
    Start {
        node: NodeId,
        region: RegionId,
        source: Box<StartError>,
    },
}

impl DevArgs {
    /// Runs all regions until a signal arrives.
    pub(crate) fn run(self) -> ExitCode {
        let telemetry = self.telemetry.clone();
        node::run(|| telemetry.start_logs(), |signals| self.dev(signals))
    }

    async fn dev(self, mut signals: ProcessSignals) -> Result<(), Box<dyn Error>> {
        let config = self.load()?;
        prepare_dir(&self.data, self.fresh)?;
        let certificates = self.data.join("certs");
        let nodes = config.nodes().map(|(region, node)| (region.id, node.id));
        ensure_dev_certificates(
            &CertificateDir::new(certificates.clone()),
            config.cluster,
            nodes,
            SystemTime::now(),
        )?;
        let traces = self.telemetry.start_traces()?;
        let options = RelayOptions {
            listen: Ipv4Addr::LOCALHOST.into(),
            first_port: 0,
            control: self.wan_control,
            seed: None,
        };
        let relay = if self.wan {
            Some(WanRelay::start(&config, &options).await?)
        } else {
            None
        };
        let nodes = tokio::select! {
            started = self.start_all(&config, relay.as_ref(), &certificates, &traces) => started?,
            () = signals.wait_for_shutdown() => return Ok(()),
        };
        let mut banner = startup_banner(&nodes, &config, &self.data);
        if let Some(relay) = &relay {
            banner.push_str(&relay_text(relay));
        }
        // Keep the regions running even if stdout is closed.
        let _ = print_line(&banner);
        signals.wait_for_foreground_shutdown().await;
        note("stopping: waiting for in-flight requests (press Ctrl-C again to exit immediately)");
        signals.finish_or_exit(stop_all(nodes)).await;
        traces.finish().await;
        Ok(())
    }

    /// Loads the configuration and adds the nodes requested by `--nodes`.
    fn load(&self) -> Result<ClusterConfig, ConfigError> {
        let default = Some(Path::new("regions.toml")).filter(|path| path.symlink_metadata().is_ok());
        let mut config = match self.config.as_deref().or(default) {
            Some(path) => ClusterConfig::load(path)?,
            None => ClusterConfig::parse("the built-in regions.toml", include_str!("../../../regions.toml"))?,
        };
        if let Some(nodes) = self.nodes {
            config = config.with_nodes(nodes)?;
        }
        config.validate_one_machine()?;
        Ok(config)
    }

    async fn start_all(
        &self,
        config: &ClusterConfig,
        relay: Option<&WanRelay>,
        certificates: &Path,
        traces: &Traces,
    ) -> Result<Vec<Node>, Box<dyn Error>> {
        let dev_cluster = DevCluster::default();
        let starting = config.nodes().map(|(region, node)| {
            let node_config = match relay {
                Some(relay) => relay.configure(config, &region.id),
                None => Ok(config.clone()),
            };
            let offset = self
                .clock_offset
                .iter()
                .rev()
                .find(|(other, _)| *other == region.id);
            let options = NodeOptions {
                region: region.id,
                node: node.id,
                data: self.data.join(node.id.as_str()),
                certificates: certificates.to_owned(),
                clock_offset_ms: offset.map_or(0, |(_, ms)| *ms),
                new_incarnation: false,
                start_empty: false,
                tracing: traces.options(),
                nodes_in_process: config.nodes().count(),
                dev_cluster: Some(dev_cluster.clone()),
            };
            start(node_config, options)
        });
        join_startups(starting).await
    }
}

async fn start(
    config: Result<ClusterConfig, ConfigError>,
    options: NodeOptions,
) -> Result<Node, Box<dyn Error>> {
    let config = config?;
    let region = options.region;
    let node = options.node;
    let configuration = Arc::new(FixedConfiguration {
        version: version_of(&config),
        since: SystemTime::now(),
    });
    let started = Node::start(&config, options, configuration).await;
    let failed = |source| DevError::Start {
        node,
        region,
        source: Box::new(source),
    };
    Ok(started.map_err(failed)?)
}

/// Waits for all nodes to start and returns them in order.
///
/// If a node fails to start, stops the running nodes and returns the first error. Nodes that are
/// still starting get only a limited time to finish, because they may depend on the failed node.
async fn join_startups(
    starting: impl Iterator<Item = impl Future<Output = Result<Node, Box<dyn Error>>>>,
) -> Result<Vec<Node>, Box<dyn Error>> {
    let numbered = starting
        .enumerate()
        .map(|(number, node)| async move { (number, node.await) });
    let mut starting: FuturesUnordered<_> = numbered.collect();
    let mut nodes = BTreeMap::new();
    let mut failure = None;
    let mut timeout = Duration::MAX;
    loop {
        match tokio::time::timeout(timeout, starting.next()).await {
            Ok(Some((number, Ok(node)))) => {
                nodes.insert(number, node);
            }
            Ok(Some((_, Err(error)))) => match &failure {
                None => {
                    failure = Some(error);
                    timeout = STARTUP_GRACE;
                }
                // Only the first error is returned, so print the rest.
                Some(_) => note(&format!("error: {}", error_chain(&*error))),
            },
            Ok(None) | Err(_) => break,
        }
    }
    let nodes = nodes.into_values().collect();
    match failure {
        None => Ok(nodes),
        Some(error) => {
            stop_all(nodes).await;
            Err(error)
        }
    }
}

async fn stop_all(nodes: Vec<Node>) {
    join_all(nodes.into_iter().map(Node::stop)).await;
}

/// Creates the data directory. If `fresh` is set, first deletes the existing directory, or fails if
/// `atoll dev` did not create that directory.
fn prepare_dir(path: &Path, fresh: bool) -> Result<(), DevError> {
    let failed = |source| DevError::PrepareDir {
        path: path.to_owned(),
        source,
    };
    let marker = path.join(MARKER);
    if fresh && path.exists() {
        if !marker.exists() {
            return Err(DevError::NotDevDir {
                path: path.to_owned(),
            });
        }
        std::fs::remove_dir_all(path).map_err(failed)?;
    }
    std::fs::create_dir_all(path).map_err(failed)?;
    // Mark only an empty directory. Otherwise, a later `--fresh` could delete unrelated files.
    if std::fs::read_dir(path).map_err(failed)?.next().is_some() {
        return Ok(());
    }
    std::fs::write(
        marker,
        "Created by `atoll dev`; `atoll dev --fresh` removes this directory.\n",
    )
    .map_err(failed)
}

fn startup_banner(nodes: &[Node], config: &ClusterConfig, data: &Path) -> String {
    let regions: Vec<&[Node]> = nodes
        .chunk_by(|one, next| one.region() == next.region())
        .collect();
    let mut text = format!(
        "\n{} regions are serving; their data is in {}.\n\n",
        regions.len(),
        data.display()
    );
    for node in regions.iter().copied().flatten() {
        let region = node.region().to_string();
        let url = node.url();
        let id = if nodes.len() == regions.len() {
            String::new()
        } else {
            format!(" {:<14}", node.id().to_string())
        };
        let s3 = config
            .s3_url(&node.id())
            .map_or(String::new(), |url| format!("   S3: {url}"));
        text.push_str(&format!("  {region:<12}{id} {url}{s3}\n"));
    }
    let (Some(first), Some(last)) = (nodes.first(), nodes.last()) else {
        return text;
    };
    let write_url = first.url();
    let read_url = last.url();
    text.push_str(&format!(
        "\n\
         Write in {}, read in {}:\n\n\
         \x20 curl -X PUT {write_url}/v1/data/demo/registers/greeting -H 'Content-Type: text/plain' \
         -d 'hello'\n\
         \x20 curl {read_url}/v1/data/demo/registers/greeting\n\
         \x20 curl -X POST {write_url}/v1/data/demo/counters/visits -d '{{\"add\": 1}}'\n\
         \x20 curl {read_url}/v1/data/demo/counters/visits\n\
         \x20 curl {write_url}/v1/cluster/status\n",
        first.region(),
        last.region()
    ));
    if let (Some(write_url), Some(read_url)) = (config.s3_url(&first.id()), config.s3_url(&last.id())) {
        text.push_str(&s3_text(&write_url, &read_url));
    }
    text.push_str(&format!("\nOpen the web console: {write_url}/console/\n"));
    text.push_str("\nStop with Ctrl-C. The data persists across restarts.\n");
    text
}

fn s3_text(write_url: &str, read_url: &str) -> String {
    format!(
        "\n\
         Store objects over S3 (clients require credentials even for anonymous access):\n\n\
         \x20 export AWS_ACCESS_KEY_ID={ANONYMOUS_ID} AWS_SECRET_ACCESS_KEY={ANONYMOUS_SECRET} \
         AWS_DEFAULT_REGION=us-east-1\n\
         \x20 aws --endpoint-url {write_url} s3 mb s3://photos\n\
         \x20 aws --endpoint-url {write_url} s3 cp regions.toml s3://photos/\n\
         \x20 aws --endpoint-url {read_url} s3 ls s3://photos\n\
         \x20 python3 -c 'import boto3; print(boto3.client(\"s3\", \
         endpoint_url=\"{read_url}\").list_buckets()[\"Buckets\"])'\n\
         \x20 atoll object list photos\n"
    )
}

fn relay_text(relay: &WanRelay) -> String {
    format!(
        "\nTraffic between regions passes through a relay:\n\n{}\n\n{}\n",
        wan::table_with_addresses(&relay.links()),
        wan::control_instructions(relay)
    )
}
