//! Connection limits of one port, shared fairly between clients (decision 0047).
//!
//! A connection's owner is unknown until a request on it is authenticated. Connections above the
//! limit are therefore accepted into an overflow area. After authentication, the server tries to
//! make room by evicting a connection from the client with the most connections. If it cannot, the
//! request is rejected.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use atoll_core::config::PlainHttp;
use atoll_core::model::limits;
use atoll_core::model::security::{IpNetwork, network_of};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::server::progress::ConnectionProgress;
use crate::server::proxy;

/// Each anonymous connection counts as this many authenticated connections when the server chooses
/// a connection to evict.
const ANONYMOUS_WEIGHT: usize = 4;
/// Interval between checks for in-flight responses during shutdown.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Connection settings of one port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Maximum number of connections on the port, excluding overflow connections.
    pub all: usize,
    /// Maximum number of connections per client address, excluding overflow connections.
    pub per_address: usize,
    /// Maximum number of connections accepted above the limits. These overflow connections are held
    /// until their first request identifies the client.
    pub overflow: usize,
    /// Time after which an idle connection is closed.
    pub idle: Duration,
    /// Proxies that are trusted to report the client's address. `per_address` applies to the
    /// reported address instead of the proxy's address.
    pub trusted_proxies: Arc<[IpNetwork]>,
    /// Applies only to a port that serves HTTPS.
    pub plain_http: PlainHttp,
}

#[cfg(any(test, feature = "testing"))]
impl ConnectionLimits {
    /// Returns limits for `all` connections from any address.
    pub fn for_test(all: usize) -> Self {
        Self {
            all,
            per_address: all,
            overflow: limits::OVERFLOW_CONNECTIONS_MIN,
            idle: Duration::from_secs(75),
            trusted_proxies: Arc::default(),
            plain_http: PlainHttp::Never,
        }
    }
}

/// Identifies the tenant or access key that owns a connection, for fair sharing of the connection
/// limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionOwner(pub(crate) usize);

impl ConnectionOwner {
    /// Anonymous clients, and connections on which no request has been authenticated yet.
    pub(crate) const ANONYMOUS: Self = Self(0);
    /// Logins created from `auth.key`.
    pub(crate) const OPERATOR: Self = Self(1);

    fn load(self, amount: usize) -> usize {
        amount
            * if self == Self::ANONYMOUS {
                ANONYMOUS_WEIGHT
            } else {
                1
            }
    }
}

/// The scope of a connection limit: one client network, or the whole port if `None`.
type Scope = Option<IpAddr>;

/// Number of connections in a [`Scope`], excluding overflow connections.
#[derive(Debug, Default)]
struct Counts {
    total: usize,
    by_owner: BTreeMap<ConnectionOwner, usize>,
}

#[derive(Debug)]
struct Entry {
    progress: Arc<ConnectionProgress>,
    task: Option<AbortHandle>,
    /// The client's network, for the per-address limit. `None` if the peer is a trusted proxy and
    /// the client's address is not known.
    network: Option<IpAddr>,
    owner: ConnectionOwner,
    /// Bytes buffered for this connection that admission control does not track. See
    /// [`HttpConnection::hold_buffer`].
    buffered_bytes: usize,
}

#[derive(Debug)]
struct Table {
    limits: ConnectionLimits,
    /// All open connections, keyed by sequence number and therefore oldest first.
    entries: BTreeMap<u64, Entry>,
    last_number: u64,
    counts: HashMap<Scope, Counts>,
    /// Connections above the limit. They are not included in `counts`.
    overflow: BTreeSet<u64>,
    /// Connections with nonzero `buffered_bytes`. The table's `buffered_bytes` holds their total.
    buffering: BTreeSet<u64>,
    buffered_bytes: usize,
    has_logged_full: bool,
    /// Whether the server is shutting down. If so, each connection closes after its next response.
    is_draining: bool,
}

fn scopes(network: Option<IpAddr>) -> impl Iterator<Item = Scope> {
    network.map(Some).into_iter().chain([None])
}

impl Table {
    /// Returns the number of connections in a scope, and its limit.
    fn usage(&self, scope: Scope) -> (usize, usize) {
        let limit = scope.map_or(self.limits.all, |_| self.limits.per_address);
        (self.count(scope), limit)
    }

    fn count(&self, scope: Scope) -> usize {
        self.counts.get(&scope).map_or(0, |counts| counts.total)
    }

    fn full_scope(&self, network: Option<IpAddr>) -> Option<Scope> {
        scopes(network).find(|scope| {
            let (count, limit) = self.usage(*scope);
            count >= limit
        })
    }

    /// Returns whether the connection count exceeds three quarters of the port's limit or of the
    /// per-address limit for `network`.
    fn is_crowded(&self, network: Option<IpAddr>) -> bool {
        let mut usage = scopes(network).map(|scope| self.usage(scope));
        usage.any(|(count, limit)| count > limit - limit / 4)
    }

    /// Adds a connection to the table. It counts toward the limits if `fits` is true, and goes to
    /// the overflow area otherwise.
    fn insert(&mut self, number: u64, entry: Entry, fits: bool) {
        entry.progress.set_overflow(!fits);
        if fits {
            for scope in scopes(entry.network) {
                let counts = self.counts.entry(scope).or_default();
                counts.total += 1;
                *counts.by_owner.entry(entry.owner).or_default() += 1;
            }
        } else {
            self.log_full(entry.network);
            if self.overflow.len() >= self.limits.overflow
                && let Some(oldest) = self.overflow.first().copied()
            {
                self.close(oldest);
            }
            self.overflow.insert(number);
        }
        if entry.buffered_bytes > 0 {
            self.buffering.insert(number);
            self.buffered_bytes += entry.buffered_bytes;
        }
        self.entries.insert(number, entry);
    }

    fn remove(&mut self, number: u64) -> Option<Entry> {
        let entry = self.entries.remove(&number)?;
        self.buffering.remove(&number);
        self.buffered_bytes -= entry.buffered_bytes;
        if self.overflow.remove(&number) {
            return Some(entry);
        }
        for scope in scopes(entry.network) {
            let counts = self.counts.entry(scope).or_default();
            let owner_count = counts.by_owner.entry(entry.owner).or_default();
            *owner_count -= 1;
            if *owner_count == 0 {
                counts.by_owner.remove(&entry.owner);
            }
            counts.total -= 1;
            if counts.total == 0 {
                self.counts.remove(&scope);
            }
        }
        Some(entry)
    }

    fn close(&mut self, number: u64) {
        if let Some(task) = self.remove(number).and_then(|entry| entry.task) {
            task.abort();
        }
    }

    fn log_full(&mut self, network: Option<IpAddr>) {
        if !self.has_logged_full {
            self.has_logged_full = true;
            tracing::warn!(
                connections = self.count(None),
                address = network.map(tracing::field::display),
                "HTTP connection limit reached (max_connections, max_connections_per_address, \
                 ulimit -n): the client with the most connections gets 503"
            );
        }
    }

    /// Makes room for `owner` by evicting a connection from the owner with the highest weighted
    /// connection count in `scope`. Does nothing if one more connection would give `owner` an equal
    /// or higher count. Returns whether a connection was closed.
    fn displace(&mut self, scope: Scope, owner: ConnectionOwner) -> bool {
        let Some(Counts { by_owner, .. }) = self.counts.get(&scope) else {
            return false;
        };
        let claimant_load = owner.load(by_owner.get(&owner).map_or(1, |count| count + 1));
        let loads = by_owner.iter().map(|(owner, count)| (owner.load(*count), *owner));
        let Some((_, heaviest)) = loads.max().filter(|(load, _)| *load > claimant_load) else {
            return false;
        };
        let candidates = self.entries.iter().filter(|(number, entry)| {
            entry.owner == heaviest
                && (scope.is_none() || entry.network == scope)
                && !self.overflow.contains(number)
        });
        // Evict idle connections first. Anonymous connections are evicted strictly oldest first,
        // because a new idle connection may be about to authenticate.
        let is_spared =
            |entry: &Entry| heaviest != ConnectionOwner::ANONYMOUS && entry.progress.is_in_flight();
        let chosen = candidates
            .map(|(number, entry)| (is_spared(entry), *number))
            .min();
        let Some((_, number)) = chosen else {
            return false;
        };
        self.close(number);
        true
    }

    /// Closes connections until total buffer memory is within the limit. Each round picks the owner
    /// that buffers the most and closes its oldest buffering connection. Never closes connection
    /// `spared`.
    fn shed_buffers(&mut self, spared: u64) {
        while self.buffered_bytes > limits::CONNECTION_BUFFER_BYTES_MAX {
            let mut by_owner = BTreeMap::new();
            for number in self.buffering.iter().filter(|number| **number != spared) {
                let entry = &self.entries[number];
                let (load, _oldest) = by_owner.entry(entry.owner).or_insert((0, *number));
                *load += entry.owner.load(entry.buffered_bytes);
            }
            let Some((_, oldest)) = by_owner.into_values().max() else {
                return;
            };
            self.close(oldest);
        }
    }

    fn set_buffered_bytes(&mut self, number: u64, bytes: impl FnOnce(usize) -> usize) {
        let is_served = !self.overflow.contains(&number);
        if let Some(mut entry) = self.remove(number) {
            entry.buffered_bytes = bytes(entry.buffered_bytes);
            self.insert(number, entry, is_served);
            self.shed_buffers(number);
        }
    }
}

/// The open connections of one port.
#[derive(Debug)]
pub(super) struct Connections(Mutex<Table>);

impl Connections {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        Self(Mutex::new(Table {
            limits,
            entries: BTreeMap::new(),
            last_number: 0,
            counts: HashMap::new(),
            overflow: BTreeSet::new(),
            buffering: BTreeSet::new(),
            buffered_bytes: 0,
            has_logged_full: false,
            is_draining: false,
        }))
    }

    /// Registers a new connection from `peer`.
    pub(super) fn accept(self: &Arc<Self>, peer: IpAddr) -> Arc<HttpConnection> {
        let mut table = self.0.lock();
        let trusted = &table.limits.trusted_proxies;
        let trusted_proxies = proxy::is_trusted(trusted, peer).then(|| Arc::clone(trusted));
        let progress = Arc::new(ConnectionProgress::default());
        if table.is_draining {
            progress.close_after_response();
        }
        let entry = Entry {
            progress: Arc::clone(&progress),
            task: None,
            network: trusted_proxies.is_none().then(|| network_of(peer)),
            owner: ConnectionOwner::ANONYMOUS,
            buffered_bytes: 0,
        };
        table.last_number += 1;
        let number = table.last_number;
        let fits = table.full_scope(entry.network).is_none();
        table.insert(number, entry, fits);
        Arc::new(HttpConnection {
            port: Arc::clone(self),
            number,
            progress,
            trusted_proxies,
            owner: AtomicUsize::new(ConnectionOwner::ANONYMOUS.0),
            has_buffer: AtomicBool::new(false),
            has_temporary_client: AtomicBool::new(false),
        })
    }

    pub(super) fn set_limits(&self, limits: ConnectionLimits) {
        self.0.lock().limits = limits;
    }

    /// Marks every connection to close after its next response.
    pub(super) fn drain(&self) {
        let mut table = self.0.lock();
        table.is_draining = true;
        table
            .entries
            .values()
            .for_each(|entry| entry.progress.close_after_response());
    }

    /// Closes every connection, even if it has a request in flight.
    pub(super) fn close_all(&self) {
        let mut table = self.0.lock();
        while let Some(number) = table.entries.keys().next().copied() {
            table.close(number);
        }
    }

    /// Waits until no connection has a request in flight.
    pub(super) async fn wait_until_idle(&self) {
        while self.has_in_flight() {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    fn has_in_flight(&self) -> bool {
        let table = self.0.lock();
        table.entries.values().any(|entry| entry.progress.is_in_flight())
    }
}

/// The period for which a client address applies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientSpan {
    Connection,
    /// Until the response is written, because the proxy reuses the connection for other clients.
    Request,
}

/// One open connection. Requests carry it in their extensions. Unregisters itself on drop.
#[derive(Debug)]
pub(crate) struct HttpConnection {
    port: Arc<Connections>,
    number: u64,
    pub(super) progress: Arc<ConnectionProgress>,
    /// The list of trusted proxies. `None` unless this connection comes from one of them.
    pub(super) trusted_proxies: Option<Arc<[IpNetwork]>>,
    /// The connection's owner. This field and the two flags after it cache state from the
    /// connection table, so a typical request does not need the table lock.
    owner: AtomicUsize,
    has_buffer: AtomicBool,
    has_temporary_client: AtomicBool,
}

impl HttpConnection {
    /// Returns whether `client` may send plain HTTP to a port that serves HTTPS.
    pub(super) fn allows_plain_http(&self, client: IpAddr) -> bool {
        match self.port.0.lock().limits.plain_http {
            PlainHttp::Never => false,
            PlainHttp::Loopback => client.is_loopback(),
            PlainHttp::Always => true,
        }
    }

    /// Stores the abort handle of the connection's task, which is used to close the connection on
    /// eviction.
    pub(super) fn set_task(&self, task: AbortHandle) {
        match self.port.0.lock().entries.get_mut(&self.number) {
            Some(entry) => entry.task = Some(task),
            None => task.abort(),
        }
    }

    /// Attributes the connection to `owner`. Returns `false` if the connection limit is exceeded
    /// and no other connection can be evicted. The request must then be rejected.
    pub(crate) fn claim(&self, owner: ConnectionOwner) -> bool {
        if self.owner.load(Ordering::Relaxed) == owner.0 && !self.progress.is_overflow() {
            return true;
        }
        self.owner.store(owner.0, Ordering::Relaxed);
        let mut table = self.port.0.lock();
        let Some(entry) = table.remove(self.number) else {
            return false;
        };
        let fits = if self.progress.is_overflow()
            && let Some(scope) = table.full_scope(entry.network)
        {
            table.displace(scope, owner)
        } else {
            true
        };
        table.insert(self.number, Entry { owner, ..entry }, fits);
        fits
    }

    /// Attributes the connection to the client address that a trusted proxy reported.
    pub(super) fn set_client(&self, address: Option<IpAddr>, span: ClientSpan) {
        let is_temporary = span == ClientSpan::Request;
        self.has_temporary_client.store(is_temporary, Ordering::Relaxed);
        let mut table = self.port.0.lock();
        if let Some(mut entry) = table.remove(self.number) {
            entry.network = address.map(network_of);
            if is_temporary {
                entry.owner = ConnectionOwner::ANONYMOUS;
                self.owner.store(entry.owner.0, Ordering::Relaxed);
            }
            let fits = table.full_scope(entry.network).is_none();
            table.insert(self.number, entry, fits);
        }
    }

    /// Records that this connection buffers `bytes` that admission control does not track. If the
    /// port's total exceeds [`limits::CONNECTION_BUFFER_BYTES_MAX`], other connections are closed.
    pub(super) fn hold_buffer(&self, bytes: usize) {
        self.has_buffer.store(true, Ordering::Relaxed);
        let mut table = self.port.0.lock();
        table.set_buffered_bytes(self.number, |before| before + bytes);
    }

    /// Records that the client sent an unusually large amount of data before authentication.
    /// Buffers do not shrink, so the connection is closed after the response.
    pub(crate) fn hold_large_head(&self) {
        self.progress.close_after_response();
        self.hold_buffer(limits::HEAD_BYTES_MAX);
    }

    /// Releases the state of the last request once its response has been written.
    pub(super) fn on_response_written(&self) {
        if self.has_temporary_client.load(Ordering::Relaxed) {
            self.set_client(None, ClientSpan::Connection);
        }
        if self.has_buffer.load(Ordering::Relaxed) && !self.progress.is_last() {
            self.has_buffer.store(false, Ordering::Relaxed);
            self.port.0.lock().set_buffered_bytes(self.number, |_| 0);
        }
    }

    /// Returns the current idle timeout. The timeout is shortened when a connection limit is nearly
    /// reached.
    pub(super) fn idle_max(&self) -> Duration {
        let table = self.port.0.lock();
        let network = table.entries.get(&self.number).and_then(|entry| entry.network);
        let idle = table.limits.idle;
        if self.progress.is_overflow() || table.is_crowded(network) {
            idle.min(Duration::from_millis(limits::IDLE_UNDER_PRESSURE_MS_MAX))
        } else {
            idle
        }
    }
}

impl Drop for HttpConnection {
    fn drop(&mut self) {
        let mut table = self.port.0.lock();
        let entry = table.remove(self.number);
        if entry.is_some_and(|entry| !table.is_crowded(entry.network)) && table.overflow.is_empty() {
            table.has_logged_full = false;
        }
    }
}

#[cfg(test)]
#[path = "connections_test.rs"]
mod tests;
