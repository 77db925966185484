//! Divides the process's open file limit between client connections and stores.

use std::sync::Arc;

use atoll_api::ConnectionLimits;
use atoll_core::config::{ClusterConfig, HttpOptions, PlainHttp};
use atoll_core::model::limits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Returns an equal share of the open file limit for each of `nodes` nodes. First raises the
/// process's soft limit to the hard limit set by the operator.
pub(super) fn file_share(nodes: usize) -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(error) => {
            tracing::warn!(%error, "failed to raise the open file limit");
            limit.current
        }
    };
    // `None` means unlimited.
    files.unwrap_or(u64::MAX) / nodes.max(1) as u64
}

/// Returns the part of a node's `files` that one store may use. An eighth leaves room for the stores
/// of placements.
pub(super) fn store_budget(files: u64) -> u64 {
    (files / 8).max(limits::STORE_OPEN_FILES_MIN)
}

/// Returns the configured connection limits, reduced if necessary to fit the [`file_share`].
pub(super) fn connection_limits(cluster: &ClusterConfig, nodes: usize) -> ConnectionLimits {
    let http = &cluster.http;
    let limits = capped_limits(http, connection_budget(file_share(nodes)));
    if limits.all < http.max_connections {
        tracing::info!(
            connections = limits.all,
            max_connections = http.max_connections,
            "the open file limit allows fewer HTTP connections than configured: raise it with ulimit -n"
        );
    }
    ConnectionLimits {
        trusted_proxies: cluster.proxy.trusted.as_slice().into(),
        plain_http: cluster.plain_http(),
        ..limits
    }
}

/// Returns the number of file descriptors available for client connections after reserving some for
/// the store. The result is at least a quarter of `files`, because a small store needs few
/// descriptors.
fn connection_budget(files: u64) -> usize {
    let reserved = store_budget(files) + limits::NODE_FILES;
    let left = files.saturating_sub(reserved).max(files / 4);
    usize::try_from(left).unwrap_or(usize::MAX)
}

/// Reduces the configured connection limits to fit a total of `connections`. The per-address limit
/// shrinks in the same proportion as the overall limit.
fn capped_limits(http: &HttpOptions, connections: usize) -> ConnectionLimits {
    // Reserve an eighth for overflow connections, which are accepted beyond the regular limit.
    let all = http.max_connections.min(connections - connections / 8);
    let per_address = http.max_connections_per_address.min(http.max_connections);
    ConnectionLimits {
        all,
        per_address: (per_address * all).div_ceil(http.max_connections),
        overflow: (connections - all)
            .clamp(limits::OVERFLOW_CONNECTIONS_MIN, limits::OVERFLOW_CONNECTIONS_MAX),
        idle: http.idle_timeout,
        trusted_proxies: Arc::default(),
        plain_http: PlainHttp::Never,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_file_descriptors_for_store() {
        assert_eq!(connection_budget(20_000), 20_000 - 2500 - 96);
        assert_eq!(connection_budget(1024), 672);
        assert_eq!(connection_budget(300), 75, "a quarter");
    }

    #[test]
    fn per_address_limit_scales_with_total() {
        let http = HttpOptions::default();
        let limits = |connections| {
            let limits = capped_limits(&http, connections);
            (limits.all, limits.per_address)
        };
        assert_eq!(limits(usize::MAX), (8192, 6144));
        assert_eq!(limits(640), (560, 420));
        assert_eq!(limits(1), (1, 1));
    }
}
