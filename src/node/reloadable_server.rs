//! Forwards HTTP requests to `api`, and queues them while the node reloads its configuration.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_api::{ApiService, Problem, Unprovisioned};
use atoll_core::model::limits;
use atoll_runtime::wait::ChangeNotifier;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse as _, Response};
use parking_lot::RwLock;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tower::{Service, ServiceExt as _};

/// Maximum time that a request stays queued. A reload normally takes one or two seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks for in-flight requests while closing.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Forwards requests to a replaceable inner service `I`.
#[derive(Debug)]
pub struct ReloadableServer<I = ApiService> {
    /// The inner service, or `None` during a reload. Each in-flight request holds a clone of the
    /// `Arc`.
    inner: RwLock<Option<Arc<I>>>,
    /// Wakes queued requests in arrival order.
    opened: ChangeNotifier,
    /// Limits the number of requests queued during a reload. The limit equals the admission control
    /// limit on in-flight requests.
    queue_permits: Semaphore,
    is_provisioning: AtomicBool,
}

impl<I> ReloadableServer<I>
where
    I: Service<Request, Response = Response, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static,
{
    /// Creates a server that forwards to `inner`.
    pub fn new(inner: I) -> Arc<Self> {
        Arc::new(Self {
            inner: RwLock::new(Some(Arc::new(inner))),
            opened: ChangeNotifier::default(),
            queue_permits: Semaphore::new(limits::ADMITTED_REQUESTS_MAX),
            is_provisioning: AtomicBool::new(false),
        })
    }

    /// Fails the readiness probes until [`Self::finish_provisioning`], also across reloads.
    pub fn begin_provisioning(&self) {
        self.is_provisioning.store(true, Ordering::Release);
    }

    pub fn finish_provisioning(&self) {
        self.is_provisioning.store(false, Ordering::Release);
    }

    /// Starts queuing new requests, and waits until in-flight requests complete or `deadline`
    /// passes. The inner service cannot do this waiting itself, because it does not count a new
    /// request until that request has passed admission control.
    pub async fn close(&self, deadline: Instant) {
        let Some(inner) = self.inner.write().take() else {
            return;
        };
        while Arc::strong_count(&inner) > 1 && Instant::now() < deadline {
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
    }

    /// Resumes forwarding with a new inner service, starting with the queued requests.
    pub fn open(&self, inner: I) {
        *self.inner.write() = Some(Arc::new(inner));
        self.opened.notify();
    }

    async fn wait_until_open(&self) -> Arc<I> {
        self.opened.wait_for(|| self.inner.read().clone()).await
    }

    /// Returns a router for in-process callers. Requests from sockets bypass the router.
    pub fn router(self: &Arc<Self>) -> Router {
        let server = Arc::clone(self);
        Router::new().fallback(move |request: Request| Self::forward(Arc::clone(&server), request))
    }

    pub async fn forward(self: Arc<Self>, mut request: Request) -> Response {
        if self.is_provisioning.load(Ordering::Acquire) {
            request.extensions_mut().insert(Unprovisioned);
        }
        let inner = self.inner.read().clone();
        let inner = match inner {
            Some(inner) => inner,
            None => {
                let Ok(_permit) = self.queue_permits.try_acquire() else {
                    return unavailable();
                };
                match tokio::time::timeout(TIMEOUT, self.wait_until_open()).await {
                    Ok(inner) => inner,
                    Err(_) => return unavailable(),
                }
            }
        };
        let result: Result<Response<Body>, Infallible> = I::clone(&inner).oneshot(request).await;
        result.unwrap_or_else(|never| match never {})
    }
}

fn unavailable() -> Response {
    Problem::unavailable(
        "this node is reloading its configuration: nothing was changed; try again in a second",
    )
    .with("committed_locally", false.into())
    .with_header(header::RETRY_AFTER, HeaderValue::from_static("1"))
    .into_response()
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use axum::routing::get;

    use super::*;

    fn inner(response: &'static str) -> Router {
        Router::new().route("/", get(move || async move { response }))
    }

    async fn send(server: &Arc<ReloadableServer<Router>>) -> (StatusCode, String) {
        let response = server
            .router()
            .oneshot(Request::new(Body::empty()))
            .await
            .unwrap();
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), 1 << 16).await.unwrap();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn in_flight_requests_use_old_service_and_queued_use_new() {
        let slow = || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            "first"
        };
        let server = ReloadableServer::new(Router::new().route("/", get(slow)));
        let spawn_request = || {
            let server = Arc::clone(&server);
            tokio::spawn(async move { send(&server).await })
        };
        let first = spawn_request();
        tokio::task::yield_now().await;
        let started_at = Instant::now();
        server.close(started_at + TIMEOUT).await;
        assert!(started_at.elapsed() >= Duration::from_secs(1));
        assert_eq!(first.await.unwrap(), (StatusCode::OK, "first".to_owned()));
        let second = spawn_request();
        tokio::task::yield_now().await;
        server.open(inner("second"));
        assert_eq!(second.await.unwrap(), (StatusCode::OK, "second".to_owned()));
    }

    #[tokio::test]
    async fn queued_requests_resume_in_order() {
        let server = ReloadableServer::new(inner("first"));
        server.close(Instant::now()).await;
        let mut waiting = tokio::task::JoinSet::new();
        for number in 0..20 {
            let server = Arc::clone(&server);
            waiting.spawn(async move {
                send(&server).await;
                number
            });
            tokio::task::yield_now().await;
        }
        server.open(inner("second"));
        assert_eq!(waiting.join_all().await, Vec::from_iter(0..20));
    }

    #[tokio::test]
    async fn full_queue_returns_503() {
        let server = ReloadableServer::new(inner("first"));
        server.close(Instant::now()).await;
        let _all = server
            .queue_permits
            .acquire_many(u32::try_from(limits::ADMITTED_REQUESTS_MAX).unwrap())
            .await
            .unwrap();
        let (status, body) = send(&server).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        let problem: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(problem["type"], "urn:atoll:problem:unavailable");
        assert_eq!(problem["committed_locally"], false);
    }
}
