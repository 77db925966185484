//! The environment for running the simulation's clients against real processes: real time, HTTP
//! over sockets and a minimal recorder. Mirrors the interface of `simulations/world`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;

use crate::harness::Region;

/// Maximum request body size. The clients only send small requests.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Real time, measured from the first use.
pub mod time {
    use std::sync::LazyLock;
    use std::time::Instant;

    use atoll_simulation::evidence::Moment;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);

    pub fn now() -> Moment {
        Moment::after(START.elapsed())
    }
}

/// Records the violations that clients detect.
pub mod recorder {
    use std::fmt;
    use std::sync::Arc;

    use atoll_simulation::evidence::Violation;
    use parking_lot::Mutex;

    /// A list of violations, shared between clones.
    #[derive(Clone, Default)]
    pub struct Recorder(Arc<Mutex<Vec<Violation>>>);

    impl Recorder {
        /// Does nothing. Only the simulation traces events.
        pub fn event(&self, _text: impl fmt::Display) {}

        /// Does nothing. Only the simulation counts situations.
        pub fn reached(&self, _situation: &'static str) {}

        pub fn report_violation(&self, checker: &'static str, detail: String) {
            self.0.lock().push(Violation { checker, detail });
        }

        pub fn violations(&self) -> Vec<Violation> {
            self.0.lock().clone()
        }
    }
}

/// The result of sending a request.
#[derive(Debug)]
pub enum CallResult {
    Responded(Response<Bytes>),
    /// No node was listening, so the request was not delivered.
    NotDelivered,
    /// The request timed out or the connection broke.
    Lost,
}

/// An HTTP client for the regions' endpoints. Cheap to clone.
#[derive(Clone)]
pub struct Gateway {
    urls: Arc<BTreeMap<RegionId, String>>,
    client: reqwest::Client,
}

impl Gateway {
    pub fn new(regions: &[Arc<Region>]) -> Self {
        // Disable pooling. A stale connection to a killed process would make an undelivered request
        // indistinguishable from a lost response.
        let client = reqwest::Client::builder()
            .pool_max_idle_per_host(0)
            .no_proxy()
            .build()
            .unwrap();
        let urls = regions
            .iter()
            .map(|region| (region.id.parse().unwrap(), region.url()))
            .collect();
        Self {
            urls: Arc::new(urls),
            client,
        }
    }

    /// Sends a request and waits up to `timeout` for the response. No artificial delay is added.
    pub async fn call(
        &self,
        region: RegionId,
        request: Request<Body>,
        _delay: Duration,
        timeout: Duration,
    ) -> CallResult {
        let (parts, body) = request.into_parts();
        let body = axum::body::to_bytes(body, BODY_BYTES_MAX).await.unwrap();
        let pending = self
            .client
            .request(parts.method, format!("{}{}", self.urls[&region], parts.uri))
            .headers(parts.headers)
            .timeout(timeout)
            .body(body)
            .send();
        let received = match pending.await {
            Ok(received) => received,
            Err(error) if error.is_connect() && !error.is_timeout() => {
                // Back off briefly, as a real client would.
                tokio::time::sleep(Duration::from_millis(20)).await;
                return CallResult::NotDelivered;
            }
            Err(_) => return CallResult::Lost,
        };
        let status = received.status();
        let headers = received.headers().clone();
        let Ok(body) = received.bytes().await else {
            return CallResult::Lost;
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        CallResult::Responded(response)
    }
}
