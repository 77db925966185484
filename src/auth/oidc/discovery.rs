//! A cache of one provider's endpoints and signing keys.
//!
//! The cache is also saved on disk, so a node that restarts during an outage of the provider can
//! still verify tokens.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::config::OidcConfig;
use atoll_core::model::ids::ProviderName;
use atoll_net::certificates::{Overwrite, write_atomic};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until};

use crate::http::{self, BoxError};

/// Minimum interval between fetches. Anyone can trigger a fetch with a forged token.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The relevant fields of a discovery document, and the keys from its `jwks_uri`. Issuers of
/// workload tokens omit the endpoints.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Metadata {
    issuer: String,
    jwks_uri: String,
    pub(super) authorization_endpoint: String,
    pub(super) token_endpoint: String,
    pub(super) token_endpoint_auth_methods_supported: Vec<String>,
    pub(super) keys: Vec<Value>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot fetch the signing keys of identity provider {provider}")]
pub(super) struct FetchError {
    provider: ProviderName,
    source: BoxError,
}

#[derive(Debug)]
struct Fetch {
    started: Instant,
    result: Result<(), Arc<FetchError>>,
}

#[derive(Debug)]
pub(super) struct Discovery {
    config: Arc<OidcConfig>,
    file: PathBuf,
    cached: RwLock<Option<Arc<Metadata>>>,
    last_fetch: Arc<Mutex<Option<Fetch>>>,
    is_failing: AtomicBool,
}

impl Discovery {
    pub(super) fn load(config: Arc<OidcConfig>, data: &Path) -> Self {
        let file = data.join(format!("oidc-{}.json", config.name));
        let saved = serde_json::from_slice::<Metadata>(&std::fs::read(&file).unwrap_or_default());
        let saved = saved.ok().filter(|saved| saved.issuer == config.issuer);
        Self {
            config,
            file,
            cached: RwLock::new(saved.map(Arc::new)),
            last_fetch: Arc::default(),
            is_failing: AtomicBool::new(false),
        }
    }

    pub(super) fn cached(&self) -> Option<Arc<Metadata>> {
        self.cached.read().clone()
    }

    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Waits for a fetch that starts after this call. Concurrent callers share one fetch. A failure
    /// leaves the cache unchanged.
    pub(super) async fn refresh(self: &Arc<Self>) -> Result<(), Arc<FetchError>> {
        let requested = Instant::now();
        let last_fetch = Arc::clone(&self.last_fetch).lock_owned().await;
        if let Some(Fetch { started, result }) = &*last_fetch
            && *started > requested
        {
            return result.clone();
        }
        // A separate task completes the fetch. Otherwise clients could cancel every fetch by
        // disconnecting, and a withdrawn key would remain valid.
        let task = tokio::spawn(Arc::clone(self).fetch_after(last_fetch));
        let provider = self.config.name;
        task.await.map_err(|error| {
            Arc::new(FetchError {
                provider,
                source: error.into(),
            })
        })?
    }

    async fn fetch_after(
        self: Arc<Self>,
        mut last_fetch: OwnedMutexGuard<Option<Fetch>>,
    ) -> Result<(), Arc<FetchError>> {
        if let Some(last) = &*last_fetch {
            sleep_until(last.started + FETCH_INTERVAL_MIN).await;
        }
        let started = Instant::now();
        let provider = self.config.name;
        let result = Box::pin(self.fetch()).await;
        let result = result.map_err(|source| Arc::new(FetchError { provider, source }));
        self.is_failing.store(result.is_err(), Ordering::Relaxed);
        *last_fetch = Some(Fetch {
            started,
            result: result.clone(),
        });
        result
    }

    async fn fetch(&self) -> Result<(), BoxError> {
        let config = &*self.config;
        let url = format!(
            "{}/.well-known/openid-configuration",
            config.issuer.trim_end_matches('/')
        );
        let mut metadata: Metadata = http::get(config.ca_file.as_deref(), &url).await?;
        if metadata.issuer != config.issuer {
            return Err(format!("oidc.issuer must equal the reported issuer {:?}", metadata.issuer).into());
        }
        let KeySet { keys } = http::get(config.ca_file.as_deref(), &metadata.jwks_uri).await?;
        metadata.keys = keys;
        let file = self.file.clone();
        let text = serde_json::to_string(&metadata)?;
        *self.cached.write() = Some(Arc::new(metadata));
        let save = move || {
            if std::fs::read_to_string(&file).is_ok_and(|saved| saved == text) {
                return;
            }
            if let Err(error) = write_atomic(&file, &text, 0o600, Overwrite::Replace) {
                tracing::warn!(file = %file.display(), %error, "cannot save the provider's signing keys");
            }
        };
        Ok(tokio::task::spawn_blocking(save).await?)
    }
}
