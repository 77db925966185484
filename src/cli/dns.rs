//! `atoll dns`: runs the name server, shows its state and drains regions.

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::RegionId;
use atoll_node::init_telemetry;
use atoll_runtime::env::error_chain;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::client_command::{self, Context};
use crate::connection::ConnectionArgs;
use crate::dns_server::{DnsServer, Zone};
use crate::error::{CliError, CommandOutcome};
use crate::node::signals::{ProcessSignals, ServerSignal};
use crate::node::telemetry::LogFormat;
use crate::{node, text};

/// Subcommands of `dns`.
#[derive(Debug, Subcommand)]
pub(crate) enum DnsCommand {
    /// Run an authoritative name server that returns the nearest healthy region
    ///
    /// SIGHUP reloads regions.toml, the CA certificates and the GeoIP database.
    Serve(DnsServeArgs),
    /// Show the health of each region according to each name server
    Status,
    /// Remove a region from the global name; the region keeps serving requests
    Drain {
        /// The region to drain
        region: RegionId,
    },
    /// Return a drained region to the global name
    Resume {
        /// The region to resume
        region: RegionId,
    },
}

/// Arguments of `atoll dns serve`.
#[derive(Debug, Args)]
pub(crate) struct DnsServeArgs {
    /// Cluster configuration file with a `dns` table
    #[arg(long, value_name = "FILE", default_value = "regions.toml")]
    config: PathBuf,
    /// Address for DNS over UDP and TCP; repeat for each address of a host that has several
    #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:53")]
    listen: Vec<SocketAddr>,
    /// Address for /status, /metrics and /health/live, which are unauthenticated
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8053")]
    status_listen: SocketAddr,
    /// Validate the configuration and the files that it refers to, and exit
    #[arg(long)]
    check: bool,
    /// Format of the logs, which are written to standard error
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = LogFormat::Text)]
    log_format: LogFormat,
}

impl DnsCommand {
    pub(crate) fn run(self, connection: ConnectionArgs) -> ExitCode {
        match self {
            Self::Serve(args) => {
                let encoding = args.log_format.into();
                node::run(|| init_telemetry(encoding), |signals| args.serve(signals))
            }
            Self::Status => client_command::run(connection, status),
            Self::Drain { region } => {
                client_command::run(connection, async |context| drain(context, region).await)
            }
            Self::Resume { region } => {
                client_command::run(connection, async |context| resume(context, region).await)
            }
        }
    }
}

impl DnsServeArgs {
    fn load(&self) -> Result<Zone, Box<dyn Error>> {
        Ok(Zone::load(&ClusterConfig::load(&self.config)?)?)
    }

    async fn serve(self, mut signals: ProcessSignals) -> Result<(), Box<dyn Error>> {
        let zone = self.load()?;
        if self.check {
            tracing::info!("the configuration is valid");
            return Ok(());
        }
        let mut server = DnsServer::start(zone, &self.listen, self.status_listen).await?;
        tracing::info!(listen = ?self.listen, status = %self.status_listen, "serving DNS");
        while signals.next().await == ServerSignal::HangUp {
            match self.load() {
                Ok(zone) => {
                    server.reload(zone).await;
                    tracing::info!("reloaded the zone");
                }
                Err(error) => {
                    let error = error_chain(&*error);
                    tracing::error!(error, "cannot reload; the previous zone stays in effect");
                }
            }
        }
        Ok(())
    }
}

async fn status(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let status = client.dns_status().await?;
    let rows = status.servers.iter().flat_map(|server| {
        server.regions.iter().map(|region| {
            let health = if region.healthy_addresses.is_empty() {
                "down"
            } else {
                "up"
            };
            [
                server.name.clone(),
                region.region.clone(),
                format!("{health}{}", if region.drained { ", drained" } else { "" }),
                region.weight.to_string(),
                region.responses.to_string(),
                [&region.healthy_addresses[..], &region.errors[..]]
                    .concat()
                    .join("; "),
            ]
        })
    });
    let header = [
        "name server",
        "region",
        "state",
        "weight",
        "responses",
        "addresses",
    ];
    let mut lines = vec![match &status.zone {
        Some(zone) => format!(
            "zone {zone}\n{}",
            text::columns(header, rows, "no name server responded")
        ),
        None => "regions.toml has no [dns] table: see docs/operations/dns.md".to_owned(),
    }];
    for server in &status.servers {
        lines.extend(
            server
                .error
                .iter()
                .map(|error| format!("{}: {error}", server.name)),
        );
    }
    let drained = status.regions.iter().filter(|region| region.drained);
    lines.extend(
        drained.map(|region| format!("{0} is drained: undo with `atoll dns resume {0}`", region.region)),
    );
    context.show(&status, &lines.join("\n"))?;
    Ok(CommandOutcome::Success)
}

async fn drain(context: &mut Context, region: RegionId) -> Result<CommandOutcome, CliError> {
    context.connection.client()?.drain_dns(region.as_str()).await?;
    let text = format!("drained {region}; clients move when they resolve the global name again");
    context.show(&json!({"region": region, "drained": true}), &text)?;
    Ok(CommandOutcome::Success)
}

async fn resume(context: &mut Context, region: RegionId) -> Result<CommandOutcome, CliError> {
    context.connection.client()?.resume_dns(region.as_str()).await?;
    let text = format!("resumed {region}; clients move when they resolve the global name again");
    context.show(&json!({"region": region, "drained": false}), &text)?;
    Ok(CommandOutcome::Success)
}
