//! The listen and advertised addresses of a node that runs from a directory.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use atoll_core::config::{HostPort, HostPortError, NodeConfig};
use atoll_core::model::ids::NodeId;
use atoll_net::listen_advice;
use clap::Args;
use toml::de::DeTable;
use toml::{Table, Value};

use crate::error::CliError;

/// Addresses reserved for documentation, which select the default routes. No packet is sent.
const ROUTE_PROBES: [&str; 2] = ["203.0.113.1:9", "[2001:db8::1]:9"];

/// The address options of `atoll serve DIR`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AddressArgs {
    /// Host name or IP address at which clients and other nodes reach this node [default: the
    /// address of the interface with the default route]
    #[arg(long, value_name = "HOST", env = "ATOLL_ADVERTISE", value_parser = parse_host)]
    pub(super) advertise: Option<String>,
    /// Port or HOST:PORT for the console and the HTTP API [default: 8101]
    #[arg(long, value_name = "ADDRESS", env = "ATOLL_HTTP", value_parser = parse_listen)]
    http: Option<HostPort>,
    /// Port or HOST:PORT for the S3 API [default: 9101]
    #[arg(long, value_name = "ADDRESS", env = "ATOLL_S3", value_parser = parse_listen)]
    s3: Option<HostPort>,
    /// UDP port or HOST:PORT for other nodes [default: 7101]
    #[arg(long, value_name = "ADDRESS", env = "ATOLL_QUIC", value_parser = parse_listen)]
    quic: Option<HostPort>,
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    let address = join(text.trim_matches(['[', ']']), 1)
        .ok()
        .filter(|address| !address.is_unspecified());
    let address =
        address.ok_or("use a host name or an IP address that other machines can reach, without a port")?;
    Ok(address.host().to_owned())
}

fn parse_listen(text: &str) -> Result<HostPort, HostPortError> {
    let port = text.strip_prefix(':').unwrap_or(text);
    if port.bytes().all(|byte| byte.is_ascii_digit()) {
        return format!("0.0.0.0:{port}").parse();
    }
    text.parse()
}

fn join(host: &str, port: u16) -> Result<HostPort, HostPortError> {
    if host.contains(':') {
        return format!("[{host}]:{port}").parse();
    }
    format!("{host}:{port}").parse()
}

/// The addresses of one protocol.
#[derive(Debug, Clone)]
struct Listener {
    /// Name of the option and of the field in `[[region.node]]`.
    field: &'static str,
    advertised: HostPort,
    listen: HostPort,
}

/// The addresses of a node.
#[derive(Debug, Clone)]
pub(crate) struct Addresses(Vec<Listener>);

impl AddressArgs {
    pub(super) fn is_empty(&self) -> bool {
        self.advertise.is_none() && self.http.is_none() && self.s3.is_none() && self.quic.is_none()
    }

    /// Returns the addresses of a new node on a machine whose address is `detected`.
    pub(crate) fn for_new_node(&self, detected: &str) -> Addresses {
        let defaults = [("http", 8101), ("s3", 9101), ("quic", 7101)].map(|(field, port)| Listener {
            field,
            advertised: join(detected, port).expect("the detected host is an IP address"),
            listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into(),
        });
        self.apply(Addresses(defaults.into()), Some(detected), detected)
    }

    /// Applies the options to `addresses`, and replaces the advertised host `outdated`.
    pub(super) fn apply(
        &self,
        mut addresses: Addresses,
        outdated: Option<&str>,
        detected: &str,
    ) -> Addresses {
        for listener in &mut addresses.0 {
            let previous = listener.clone();
            let given = match listener.field {
                "http" => &self.http,
                "s3" => &self.s3,
                _ => &self.quic,
            };
            let listen = given.as_ref().unwrap_or(&previous.listen);
            let old_host = previous.advertised.host();
            let is_derived = outdated == Some(old_host) || old_host == previous.listen.host();
            let host = match &self.advertise {
                Some(host) => host.as_str(),
                None if !is_derived => old_host,
                None if listen.is_unspecified() => detected,
                None => listen.host(),
            };
            // An advertised port that differs from the listen port describes port forwarding.
            let is_forwarded = previous.advertised.port() != previous.listen.port();
            let port = if is_forwarded {
                previous.advertised.port()
            } else {
                listen.port()
            };
            listener.advertised = join(host, port).expect("the host and the port come from valid addresses");
            listener.listen = if listen.is_unspecified() && host.contains(':') {
                SocketAddr::from((Ipv6Addr::UNSPECIFIED, listen.port())).into()
            } else {
                listen.clone()
            };
        }
        addresses
    }
}

impl Addresses {
    pub(crate) fn of(node: &NodeConfig) -> Self {
        let pairs = [
            ("http", Some((&node.http, &node.http_listen))),
            ("s3", node.s3.as_ref().zip(node.s3_listen.as_ref())),
            ("quic", Some((&node.quic, &node.quic_listen))),
        ];
        let listeners = pairs.into_iter().filter_map(|(field, pair)| {
            let (advertised, listen) = pair?;
            Some(Listener {
                field,
                advertised: advertised.clone(),
                listen: listen.clone(),
            })
        });
        Self(listeners.collect())
    }

    /// Returns the node's `[[region.node]]` entry.
    pub(crate) fn node_table(&self, node: NodeId) -> Table {
        let mut table = Table::new();
        table.insert("id".to_owned(), node.as_str().into());
        for Listener {
            field,
            advertised,
            listen,
        } in &self.0
        {
            table.insert((*field).to_owned(), advertised.to_string().into());
            table.insert(format!("{field}_listen"), listen.to_string().into());
        }
        table
    }

    /// Returns the names for the node's HTTPS certificate.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let addresses = self
            .0
            .iter()
            .flat_map(|listener| [&listener.advertised, &listener.listen]);
        let named = addresses
            .filter(|address| !address.is_unspecified())
            .map(HostPort::host);
        let mut hosts: Vec<String> = named
            .chain(["localhost", "127.0.0.1", "::1"])
            .map(str::to_owned)
            .collect();
        hosts.sort();
        hosts.dedup();
        hosts
    }

    /// Checks that the node can listen on its addresses, so that unusable addresses are not saved.
    pub(super) fn check_available(&self) -> Result<(), CliError> {
        for Listener { field, listen, .. } in &self.0 {
            let address = (listen.host(), listen.port());
            let (protocol, bound) = if *field == "quic" {
                ("UDP", UdpSocket::bind(address).map(drop))
            } else {
                ("TCP", TcpListener::bind(address).map(drop))
            };
            bound.map_err(|error| {
                CliError::Input(format!(
                    "cannot listen on {protocol} {listen}: {error}; {}, or choose another address with --{field}",
                    listen_advice(&error)
                ))
            })?;
        }
        Ok(())
    }
}

/// Replaces one field of a node's entry in a configuration file, and preserves comments. Returns
/// `None` if the entry does not have the field.
pub(super) fn replace_field(text: &str, node: NodeId, field: &str, value: &Value) -> Option<String> {
    let file = DeTable::parse(text).ok()?;
    let regions = file.get_ref().get("region")?.get_ref().as_array()?;
    let lists = regions
        .iter()
        .filter_map(|region| region.get_ref().get("node")?.get_ref().as_array());
    let entry = lists.flatten().find(|entry| {
        entry.get_ref().get("id").and_then(|id| id.get_ref().as_str()) == Some(node.as_str())
    })?;
    let mut edited = text.to_owned();
    edited.replace_range(entry.get_ref().get(field)?.span(), &value.to_string());
    Some(edited)
}

/// Returns the address at which other machines most likely reach this machine: the source address
/// of the default route, or else of any other route, or else the loopback address.
pub(super) fn detect_host() -> String {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let networks = routes.lines().filter_map(|line| {
        let destination = u32::from_str_radix(line.split_whitespace().nth(1)?, 16).ok()?;
        Some(SocketAddr::from((
            Ipv4Addr::from(u32::from_be(destination) | 1),
            9,
        )))
    });
    let probes = ROUTE_PROBES
        .iter()
        .filter_map(|probe| probe.parse::<SocketAddr>().ok());
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    };
    let detected = probes
        .chain(networks)
        .filter_map(|target| source_address(target).ok())
        .find(is_usable);
    detected.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)).to_string()
}

/// Returns the local address from which this machine would send packets to `target`.
pub(super) fn source_address(target: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(target)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(advertise: &str, http: &str) -> AddressArgs {
        AddressArgs {
            advertise: parse_host(advertise).ok(),
            http: parse_listen(http).ok(),
            ..AddressArgs::default()
        }
    }

    #[test]
    fn chosen_addresses_persist_and_detected_addresses_follow_the_machine() {
        for (first, second, expected) in [
            (args("", ""), args("", ""), "10.0.0.2:8101 0.0.0.0:8101"),
            (args("a.test", ":80"), args("", ""), "a.test:80 0.0.0.0:80"),
            (
                args("a.test", ""),
                args("", "127.0.0.1:81"),
                "a.test:81 127.0.0.1:81",
            ),
            (
                args("", "127.0.0.1:80"),
                args("", ""),
                "127.0.0.1:80 127.0.0.1:80",
            ),
            (args("", "127.0.0.1:80"), args("", "80"), "10.0.0.2:80 0.0.0.0:80"),
            (args("", ""), args("fd00::1", ""), "[fd00::1]:8101 [::]:8101"),
        ] {
            let addresses = second.apply(first.for_new_node("10.0.0.1"), Some("10.0.0.1"), "10.0.0.2");
            let http = &addresses.0[0];
            assert_eq!(format!("{} {}", http.advertised, http.listen), expected);
        }
    }
}
