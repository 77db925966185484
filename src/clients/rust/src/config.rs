//! Settings and credentials of a client.

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, TryFutureExt as _};
use hyper::header::HeaderValue;

use crate::ClientError;

/// Number of attempts that can time out within the timeout of a call.
const ATTEMPTS_PER_TIMEOUT: u32 = 3;
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(10);
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Settings of a [`Client`](crate::Client).
#[derive(Debug, Clone)]
pub struct Config {
    /// `None` sends anonymous requests.
    pub credentials: Option<Credentials>,
    /// `None` uses the default level of each namespace.
    pub consistency: Option<Consistency>,
    /// Region to use while it is healthy, instead of the nearest region.
    pub preferred_region: Option<String>,
    /// Time after which a call starts no further attempt. Each attempt is limited to a third of
    /// this time. Defaults to 15 seconds.
    pub timeout: Duration,
    /// PEM file with the CAs to trust instead of the system's CAs.
    pub ca_file: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            credentials: None,
            consistency: None,
            preferred_region: None,
            timeout: Duration::from_secs(15),
            ca_file: None,
        }
    }
}

impl Config {
    /// Returns the timeout of one attempt, within the range that nodes accept.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        (self.timeout / ATTEMPTS_PER_TIMEOUT).clamp(ATTEMPT_TIMEOUT_MIN, ATTEMPT_TIMEOUT_MAX)
    }
}

/// The consistency levels of the HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum), value(rename_all = "snake_case"))]
pub enum Consistency {
    /// This node's applied state, which may be stale
    Eventual,
    /// A majority of the region's nodes
    LocalQuorum,
    /// A majority of all regions
    GlobalQuorum,
    /// The namespace's home region
    Strong,
}

impl Consistency {
    /// Returns the name used in HTTP headers.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::LocalQuorum => "local_quorum",
            Self::GlobalQuorum => "global_quorum",
            Self::Strong => "strong",
        }
    }
}

type TokenProvider = dyn Fn() -> BoxFuture<'static, Result<String, ClientError>> + Send + Sync;

/// A source of bearer tokens. Redacted in debug output.
#[derive(Clone)]
pub struct Credentials(Arc<TokenProvider>);

impl Credentials {
    /// Uses an access key (`ID.SECRET`) or a fixed OpenID Connect token.
    pub fn key(key: impl Into<String>) -> Self {
        let key = key.into();
        Self(Arc::new(move || Box::pin(std::future::ready(Ok(key.clone())))))
    }

    /// Calls `provider` before every attempt. The provider is responsible for caching and
    /// refreshing its token.
    ///
    /// ```
    /// use atoll_client::Credentials;
    ///
    /// // Kubernetes replaces a projected service account token before it expires.
    /// let credentials = Credentials::provider(|| async { std::fs::read_to_string("/run/token") });
    /// ```
    pub fn provider<F, E>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        Self(Arc::new(move || {
            Box::pin(provider().map_err(|error| ClientError::Credentials(error.into())))
        }))
    }

    pub(crate) async fn authorization(&self) -> Result<HeaderValue, ClientError> {
        let token = self.0().await?;
        let mut value = HeaderValue::try_from(format!("Bearer {}", token.trim()))
            .map_err(|error| ClientError::Credentials(error.into()))?;
        value.set_sensitive(true);
        Ok(value)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}
