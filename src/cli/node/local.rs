//! Lets client commands find and log in to a node that `atoll serve DIR` runs on this machine.
//!
//! A node links to its directory from the user's configuration directory. The link grants nothing,
//! because logging in requires permission to read the node's `auth.key`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use atoll_core::config::{ClusterConfig, HostPort, PlainHttp};
use atoll_core::model::ids::ClusterName;

use super::directory::NodeDirectory;
use crate::client::credentials::login_file;
use crate::endpoints::BaseUrl;

/// The directory of the systemd service.
pub(crate) const SYSTEM_DIRECTORY: &str = "/var/lib/atoll";

/// A node on this machine.
pub(crate) struct LocalNode {
    pub(crate) dir: NodeDirectory,
    pub(crate) url: BaseUrl,
    cluster: ClusterName,
    advertised: HostPort,
}

impl LocalNode {
    fn read(dir: NodeDirectory) -> Option<Self> {
        let state = dir.state().ok()??;
        let endpoint = state.endpoint?;
        Some(Self {
            dir,
            url: endpoint.url.parse().ok()?,
            cluster: endpoint.cluster,
            advertised: endpoint.advertised.parse().ok()?,
        })
    }

    /// Returns the node that `ATOLL_DIR` selects, which may be stopped.
    fn selected() -> Option<Self> {
        Self::read(NodeDirectory::new(&selected_directory()?))
    }

    fn running() -> Vec<Self> {
        // A misspelled ATOLL_DIR must not give a command admin access to another node.
        if selected_directory().is_some() && Self::selected().is_none() {
            return Vec::new();
        }
        let linked = links().into_iter().filter_map(|link| fs::read_link(link).ok());
        let dirs = linked
            .chain([PathBuf::from(SYSTEM_DIRECTORY)])
            .map(|path| NodeDirectory::new(&path));
        let nodes = dirs.filter_map(Self::read).chain(Self::selected());
        nodes.filter(|node| node.dir.is_running_here()).collect()
    }

    /// Returns the node for commands without `--endpoint`. Returns `None` if the choice would be a
    /// guess, because several clusters are running or another server has the default endpoint.
    pub(crate) fn find() -> Option<Self> {
        if let Some(node) = Self::selected() {
            return Some(node);
        }
        let mut nodes = Self::running();
        let cluster = nodes.first()?.cluster;
        let default = BaseUrl::default_node();
        if std::net::TcpStream::connect(default.address().to_string()).is_ok() {
            nodes.retain(|node| node.url.address().port() == default.address().port());
        } else if nodes.iter().any(|node| node.cluster != cluster) {
            return None;
        }
        nodes.into_iter().min_by_key(|node| node.url.clone())
    }

    /// Returns the running node that `url` leads to. The advertised address counts only with HTTPS,
    /// because another machine may have taken that address.
    pub(crate) fn serving(url: &BaseUrl) -> Option<Self> {
        let address = url.address();
        Self::running().into_iter().find(|node| {
            let local = node.url.address();
            let is_alias =
                address.host() == "localhost" && local.is_loopback() && address.port() == local.port();
            address == local || is_alias || (url.is_https() && *address == node.advertised)
        })
    }
}

/// Returns the value of `ATOLL_DIR`, unless it is empty.
pub(super) fn selected_directory() -> Option<PathBuf> {
    std::env::var_os("ATOLL_DIR")
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

/// Returns the address at which this machine reaches a listener.
pub(crate) fn local_address(listen: &HostPort) -> HostPort {
    let loopback: IpAddr = match listen.ip() {
        Some(IpAddr::V4(ip)) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        Some(IpAddr::V6(ip)) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        _ => return listen.clone(),
    };
    SocketAddr::new(loopback, listen.port()).into()
}

/// Returns the URL of a node's address. Prefers plain HTTP, which needs no CA, where it is allowed.
pub(super) fn url_of(config: &ClusterConfig, address: &HostPort) -> String {
    let is_plain = match config.plain_http() {
        PlainHttp::Never => false,
        PlainHttp::Loopback => address.is_loopback(),
        PlainHttp::Always => true,
    };
    format!("{}://{address}", if is_plain { "http" } else { "https" })
}

fn link_directory() -> Option<PathBuf> {
    Some(login_file()?.with_file_name("nodes"))
}

fn links() -> Vec<PathBuf> {
    let entries = link_directory().and_then(|dir| fs::read_dir(dir).ok());
    entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// Makes the node in `dir` visible to this user's commands, and removes the links of deleted nodes.
pub(super) fn register(dir: &NodeDirectory) -> io::Result<()> {
    if dir.path() == Path::new(SYSTEM_DIRECTORY) {
        return Ok(());
    }
    let parent = link_directory().ok_or(io::ErrorKind::NotFound)?;
    fs::create_dir_all(&parent)?;
    for dangling in links().iter().filter(|link| !link.exists()) {
        let _ = fs::remove_file(dangling);
    }
    let name = blake3::hash(dir.path().as_os_str().as_encoded_bytes()).to_hex();
    match std::os::unix::fs::symlink(dir.path(), parent.join(name.as_str())) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}
