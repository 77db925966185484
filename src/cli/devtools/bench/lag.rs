//! Measures replication lag: the time from a write's acknowledgment until it is readable in another
//! region.
//!
//! Each sample writes to one node and reads from the other with the write's session token. The read
//! returns as soon as the write has been replicated.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use atoll_core::model::ids::Namespace;
use hdrhistogram::Histogram;
use serde::Serialize;

use super::response::parse_head;
use super::stream::{BenchStream, BenchTarget};
use super::workload::encode_namespace;
use crate::error::CliError;

/// Response timeout. It exceeds the time that a node waits for replication when a read carries a
/// session token.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Upper bound of the lag histogram, in microseconds. Exceeds [`TIMEOUT`].
const LAG_US_MAX: u64 = 60_000_000;

/// Replication lag statistics, in milliseconds.
#[derive(Debug, Serialize)]
pub(super) struct Lags {
    samples: u64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
}

impl Lags {
    /// Formats the statistics for display.
    pub(super) fn line(&self) -> String {
        format!(
            "lag       p50 {:.2}, p99 {:.2}, max {:.2} ms of {} writes",
            self.p50_ms, self.p99_ms, self.max_ms, self.samples
        )
    }
}

/// Measures replication lag by writing to node `from` and reading the value from node `to`. Takes
/// `samples` measurements and sleeps for `pause` after each. `headers` holds the request headers
/// for each of the two nodes.
pub(super) fn measure(
    [from, to]: &[BenchTarget; 2],
    headers: &[String],
    namespace: &Namespace,
    samples: u64,
    pause: Duration,
) -> Result<Lags, CliError> {
    let mut source = Node::connect(from)?;
    let mut target = Node::connect(to)?;
    let namespace = encode_namespace(namespace);
    let mut lags =
        Histogram::<u64>::new_with_bounds(1, LAG_US_MAX, 3).expect("the histogram bounds are valid");
    for number in 0..samples {
        let path = format!("/v1/data/{namespace}/registers/lag-{number}");
        let write = format!("PUT {path} HTTP/1.1\r\n{}Content-Length: 1\r\n\r\nx", headers[0]);
        let response = source.send(&write)?;
        let acknowledged_at = Instant::now();
        let session = response
            .lines()
            .find_map(|line| line.strip_prefix("atoll-session: "));
        let session =
            session.ok_or_else(|| CliError::Input("the node returned no session token".to_owned()))?;
        target.send(&format!(
            "GET {path} HTTP/1.1\r\n{}Atoll-Session: {session}\r\n\r\n",
            headers[1]
        ))?;
        lags.saturating_record(u64::try_from(acknowledged_at.elapsed().as_micros()).unwrap_or(u64::MAX));
        std::thread::sleep(pause);
    }
    let ms = |quantile| lags.value_at_quantile(quantile) as f64 / 1000.0;
    Ok(Lags {
        samples,
        p50_ms: ms(0.5),
        p99_ms: ms(0.99),
        max_ms: lags.max() as f64 / 1000.0,
    })
}

/// A blocking connection to a node.
struct Node {
    address: SocketAddr,
    stream: BenchStream,
}

impl Node {
    fn connect(target: &BenchTarget) -> Result<Self, CliError> {
        let address = target.address;
        let open = || -> std::io::Result<BenchStream> {
            let stream = BenchStream::connect(target)?;
            stream.socket().set_read_timeout(Some(TIMEOUT))?;
            Ok(stream)
        };
        let stream = open().map_err(|source| CliError::io(format!("connect to {address}"), source))?;
        Ok(Self { address, stream })
    }

    /// Sends a request and returns the response, which must be a 2xx of at most 8 KiB.
    fn send(&mut self, request: &str) -> Result<String, CliError> {
        let failed = |source| CliError::io(format!("send a request to {}", self.address), source);
        self.stream.write_all(request.as_bytes()).map_err(failed)?;
        let mut buffer = [0; 8192];
        let mut filled = 0;
        loop {
            let bytes = self.stream.read(&mut buffer[filled..]).map_err(failed)?;
            if bytes == 0 {
                return Err(failed(ErrorKind::UnexpectedEof.into()));
            }
            filled += bytes;
            let head = parse_head(&buffer[..filled]).map_err(|error| CliError::Input(error.to_string()))?;
            if let Some((status, length)) = head
                && length <= filled
            {
                let text = String::from_utf8_lossy(&buffer[..filled]).into_owned();
                return match status {
                    200..=299 => Ok(text),
                    _ => Err(CliError::Input(format!(
                        "{} rejected the request: {text}",
                        self.address
                    ))),
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use axum::http::{HeaderMap, Method};

    use super::*;
    use crate::fake_node;

    #[tokio::test]
    async fn read_uses_session_token_of_write() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&seen);
        let router = Router::new().fallback(move |method: Method, headers: HeaderMap| {
            let recorded = Arc::clone(&recorded);
            async move {
                if method == Method::GET {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    recorded.lock().unwrap().push(headers["atoll-session"].clone());
                }
                ([("atoll-session", "token")], "value")
            }
        });
        let url = fake_node::start(router).await.to_string();
        let target = || BenchTarget {
            address: url.trim_start_matches("http://").parse().unwrap(),
            tls: None,
        };
        let targets = [target(), target()];
        let measuring = tokio::task::spawn_blocking(move || {
            let namespace = "bench".parse().unwrap();
            let headers = ["Host: localhost\r\n".to_owned(), "Host: localhost\r\n".to_owned()];
            measure(&targets, &headers, &namespace, 3, Duration::ZERO).unwrap()
        });
        let lags = measuring.await.unwrap();
        assert!(lags.p50_ms >= 20.0, "{lags:?}");
        assert_eq!(*seen.lock().unwrap(), ["token"; 3]);
    }
}
