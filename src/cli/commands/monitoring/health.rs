//! `atoll health`: probes the local node, prints one line and sets the exit code. Intended for
//! containers that have no other HTTP client.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use atoll_client::admin::health::{DurabilityHealth, Health, HealthProbe};
use atoll_core::config::{ClusterConfig, ConfigError};
use atoll_core::model::ids::NodeId;
use clap::Args;

use crate::client::Client;
use crate::client_command::Context;
use crate::endpoints::BaseUrl;
use crate::error::{CliError, CommandOutcome};
use crate::limits;
use crate::node::local::local_address;

/// Arguments of `health`.
#[derive(Debug, Args)]
#[command(
    after_help = "Probes --endpoint if given, otherwise the listen address of --node in --config, otherwise the node on this machine.

As a container health check:
  HEALTHCHECK CMD atoll health live"
)]
pub(crate) struct HealthArgs {
    /// The probe to run
    #[arg(value_enum, default_value_t = HealthProbe::Ready)]
    probe: HealthProbe,
    /// The node on this machine, as in regions.toml
    #[arg(long, value_name = "NODE")]
    node: Option<NodeId>,
    /// Cluster configuration that contains the node's listen address
    #[arg(long, value_name = "FILE", default_value = "regions.toml", requires = "node")]
    config: PathBuf,
}

/// Runs `health`.
pub(crate) async fn run(args: HealthArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let options = &context.connection.options;
    let endpoint = match (context.connection.endpoints.first(), &args.node) {
        (Some(given), _) => given.clone(),
        (None, Some(node)) => local_url(&ClusterConfig::load(&args.config)?, node)?,
        (None, None) => BaseUrl::local_node(),
    };
    let timeout = Duration::from_millis(options.timeout_ms).min(limits::HEALTH_TIMEOUT);
    let client = Client::without_key(endpoint, options, timeout)?;
    if args.probe == HealthProbe::Durability {
        let (passes, (raw, health)) = client.health::<DurabilityHealth>(args.probe).await?;
        context.show(&raw, &line(args.probe, passes, &health.state, &health.reasons))?;
        return Ok(CommandOutcome::from(passes));
    }
    let (passes, (raw, health)) = client.health::<Health>(args.probe).await?;
    context.show(&raw, &line(args.probe, passes, &health.state, &health.reasons))?;
    Ok(CommandOutcome::from(passes))
}

fn line(probe: HealthProbe, passes: bool, state: &dyn Display, reasons: &[String]) -> String {
    let verdict = match probe {
        HealthProbe::Live => return "live".to_owned(),
        HealthProbe::Ready if passes => "ready",
        HealthProbe::Ready => "not ready",
        HealthProbe::Durability => "redundancy",
        HealthProbe::Region if passes => "the region is serving",
        HealthProbe::Region => "the region should not receive traffic",
    };
    let mut line = format!("{verdict}: {state}");
    if !reasons.is_empty() {
        line.push_str(&format!(" ({})", reasons.join("; ")));
    }
    line
}

/// Returns the URL for reaching a node from its own machine. A wildcard listen address maps to
/// loopback.
fn local_url(config: &ClusterConfig, node: &NodeId) -> Result<BaseUrl, ConfigError> {
    let (_, node) = config.node(node)?;
    Ok(BaseUrl::for_node(config, node, local_address(&node.http_listen)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_uses_listen_address() {
        let text = "cluster = 'c'\n\
            region = [{ id = 'us', node = [{ id = 'us-1', http = 'a:80', quic = 'a:1', http_listen \
            = '0.0.0.0:8101' },{ id = 'us-2', http = 'b:80', quic = 'b:1', http_listen = \
            '[::]:8102' },{ id = 'us-3', http = 'c:80', quic = 'c:1' }] }]";
        let config = ClusterConfig::parse("regions.toml", text).unwrap();
        let url = |node: &str| local_url(&config, &node.parse().unwrap()).map(|url| url.to_string());
        assert_eq!(url("us-1").unwrap(), "http://127.0.0.1:8101");
        assert_eq!(url("us-2").unwrap(), "http://[::1]:8102");
        assert_eq!(url("us-3").unwrap(), "http://c");
        assert!(url("eu-1").is_err());
        let config = ClusterConfig::parse("regions.toml", &format!("https = {{}}\n{text}")).unwrap();
        let url = local_url(&config, &"us-1".parse().unwrap()).unwrap();
        assert_eq!(url.to_string(), "https://127.0.0.1:8101");
    }
}
