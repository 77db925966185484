//! The entry point of the crate.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::attempts::Attempts;
use crate::node::{BufferedResponse, DescribeOperation, Request};
use crate::router::Router;
use crate::session::{Scope, Session};
use crate::{ClientError, Config, Consistency, Namespace};

/// A client for a cluster. Requires a Tokio runtime. Clones share connections and the session.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) router: Arc<Router>,
    pub(crate) session: Arc<Mutex<Session>>,
    pub(crate) config: Config,
    pub(crate) region: Option<String>,
}

impl Client {
    /// Creates a client that connects on first use. Each endpoint is the URL of a node, or of a
    /// load balancer. A global name that moves between regions is also allowed.
    ///
    /// # Errors
    /// Fails if there is no endpoint, a URL is invalid, or the CA certificates cannot be read.
    pub fn new(endpoints: impl IntoIterator<Item: AsRef<str>>, config: Config) -> Result<Self, ClientError> {
        Ok(Self {
            router: Arc::new(Router::new(endpoints, &config)?),
            session: Arc::default(),
            config,
            region: None,
        })
    }

    /// Returns a handle for a namespace or bucket. Namespaces do not need to be created.
    pub fn namespace(&self, name: &str) -> Namespace {
        Namespace {
            client: self.clone(),
            name: name.to_owned(),
        }
    }

    /// Returns a client with the same session and another consistency level.
    #[must_use]
    pub fn with_consistency(&self, level: Consistency) -> Self {
        let mut client = self.clone();
        client.config.consistency = Some(level);
        client
    }

    /// Returns a client with the same session that uses only the endpoints of `region`.
    #[must_use]
    pub fn in_region(&self, region: &str) -> Self {
        Self {
            region: Some(region.to_owned()),
            ..self.clone()
        }
    }

    /// Returns a client with a separate session that continues from a [`Client::session_token`].
    /// An empty token starts a new session.
    #[must_use]
    pub fn with_session(&self, token: &str) -> Self {
        Self {
            session: Arc::new(Mutex::new(Session::import(token))),
            ..self.clone()
        }
    }

    /// Returns a token that covers everything this session has read or written.
    pub fn session_token(&self) -> String {
        self.session.lock().header(&Scope::Listing, "")
    }

    /// Sends a request with retries and failover, and parses its response.
    pub(crate) async fn call<T>(
        &self,
        request: Request,
        scope: &Scope,
        idempotency_key: Option<&str>,
        operation: DescribeOperation<'_>,
        parse: impl Fn(&BufferedResponse) -> serde_json::Result<T>,
    ) -> Result<T, ClientError> {
        let mut attempts = Attempts::start(self, &request, idempotency_key).await?;
        loop {
            let node = self.router.node(attempts.index);
            let response = node
                .exchange(attempts.prepare(&request, scope).await?, operation)
                .await;
            let finish = |response: BufferedResponse| {
                if response.status == hyper::StatusCode::MISDIRECTED_REQUEST
                    && let Some(region) = response.header("atoll-region")
                {
                    self.router.set_region(attempts.index, region);
                }
                // 404 and 412 responses also have a token.
                if let Some((region, token)) = response
                    .header("atoll-region")
                    .zip(response.header("atoll-session"))
                {
                    self.session.lock().observe(scope, region, &token);
                }
                parse(&response.check(operation)?)
                    .map_err(|error| node.invalid_response(error.to_string(), operation))
            };
            let error = match response.and_then(finish) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            attempts.retry(error).await?;
        }
    }
}
