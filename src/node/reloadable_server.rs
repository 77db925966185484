//! Forwards HTTP requests to `api`, and queues them while the node reloads its configuration.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse as _, Response};
use parking_lot::RwLock;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tower::{Service, ServiceExt as _};

use crate::api::Surface;
use crate::api::problem::Problem;
use crate::model::limits;

/// Maximum time that a request stays queued. A reload normally takes one or two seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks for in-flight requests while closing.
const CLOSING_POLL: Duration = Duration::from_millis(10);

/// Forwards requests to a replaceable inner service `I`.
#[derive(Debug)]
pub struct ReloadableServer<I = Surface> {
    /// The inner service, or `None` during a reload. Each in-flight request holds a clone of the
    /// `Arc`.
    inside: RwLock<Option<Arc<I>>>,
    /// Wakes queued requests in arrival order. A `watch` channel randomizes the order, which would
    /// make simulations nondeterministic.
    opened: Notify,
    /// Limits queued requests to the same number as admitted requests.
    places: Semaphore,
}

impl<I> ReloadableServer<I>
where
    I: Service<Request, Response = Response, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static,
{
    /// Creates a server that forwards to `inside`.
    pub fn new(inside: I) -> Arc<Self> {
        Arc::new(Self {
            inside: RwLock::new(Some(Arc::new(inside))),
            opened: Notify::new(),
            places: Semaphore::new(limits::ADMITTED_REQUESTS_MAX),
        })
    }

    /// Starts queuing new requests, and waits until in-flight requests complete or `deadline`
    /// passes. The inner service cannot do this itself, because a request that has just arrived is
    /// not yet admitted.
    pub async fn close(&self, deadline: Instant) {
        let Some(inside) = self.inside.write().take() else {
            return;
        };
        while Arc::strong_count(&inside) > 1 && Instant::now() < deadline {
            tokio::time::sleep(CLOSING_POLL).await;
        }
    }

    /// Resumes forwarding with a new inner service, starting with the queued requests.
    pub fn open(&self, inside: I) {
        *self.inside.write() = Some(Arc::new(inside));
        self.opened.notify_waiters();
    }

    async fn wait_until_open(&self) -> Arc<I> {
        loop {
            // Register before checking, so that no wakeup is missed.
            let opened = self.opened.notified();
            if let Some(inside) = self.inside.read().clone() {
                return inside;
            }
            opened.await;
        }
    }

    /// Returns a router for in-process callers. Requests from sockets bypass the router.
    pub fn router(self: &Arc<Self>) -> Router {
        let server = Arc::clone(self);
        Router::new().fallback(move |request: Request| Self::pass(Arc::clone(&server), request))
    }

    pub async fn pass(self: Arc<Self>, request: Request) -> Response {
        let inside = self.inside.read().clone();
        let inside = match inside {
            Some(inside) => inside,
            None => {
                let Ok(_place) = self.places.try_acquire() else {
                    return unavailable();
                };
                match tokio::time::timeout(TIMEOUT, self.wait_until_open()).await {
                    Ok(inside) => inside,
                    Err(_) => return unavailable(),
                }
            }
        };
        let answered: Result<Response<Body>, Infallible> = I::clone(&inside).oneshot(request).await;
        answered.unwrap_or_else(|never| match never {})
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

    fn inside(answer: &'static str) -> Router {
        Router::new().route("/", get(move || async move { answer }))
    }

    async fn ask(server: &Arc<ReloadableServer<Router>>) -> (StatusCode, String) {
        let answer = server
            .router()
            .oneshot(Request::new(Body::empty()))
            .await
            .unwrap();
        let status = answer.status();
        let body = axum::body::to_bytes(answer.into_body(), 1 << 16).await.unwrap();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_gone_in_is_answered_there_and_who_comes_later_by_what_is_inside_then() {
        let slow = || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            "first"
        };
        let server = ReloadableServer::new(Router::new().route("/", get(slow)));
        let asking = || {
            let server = Arc::clone(&server);
            tokio::spawn(async move { ask(&server).await })
        };
        let first = asking();
        tokio::task::yield_now().await;
        let begun = Instant::now();
        server.close(begun + TIMEOUT).await;
        assert!(begun.elapsed() >= Duration::from_secs(1));
        assert_eq!(first.await.unwrap(), (StatusCode::OK, "first".to_owned()));
        let second = asking();
        tokio::task::yield_now().await;
        server.open(inside("second"));
        assert_eq!(second.await.unwrap(), (StatusCode::OK, "second".to_owned()));
    }

    #[tokio::test]
    async fn those_that_wait_go_in_as_they_came() {
        let server = ReloadableServer::new(inside("first"));
        server.close(Instant::now()).await;
        let mut waiting = tokio::task::JoinSet::new();
        for number in 0..20 {
            let server = Arc::clone(&server);
            waiting.spawn(async move {
                ask(&server).await;
                number
            });
            tokio::task::yield_now().await;
        }
        server.open(inside("second"));
        assert_eq!(waiting.join_all().await, Vec::from_iter(0..20));
    }

    #[tokio::test]
    async fn who_comes_when_too_many_wait_is_told_to_come_back() {
        let server = ReloadableServer::new(inside("first"));
        server.close(Instant::now()).await;
        let _all = server
            .places
            .acquire_many(u32::try_from(limits::ADMITTED_REQUESTS_MAX).unwrap())
            .await
            .unwrap();
        let (status, body) = ask(&server).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        let problem: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(problem["type"], "urn:atoll:problem:unavailable");
        assert_eq!(problem["committed_locally"], false);
    }
}
