//! The hooks through which a node reports metrics and exposes its configuration.

use std::sync::Arc;

use atoll_api::RequestObserver;
use atoll_replication::maintenance::watch::LagObserver;
use atoll_runtime::env::CredentialsFn;
use atoll_services::admin::{ConfigProvider, EncryptionAdmin};

use crate::engine::EngineComponents;

/// Renders the metrics of one engine as OpenMetrics text.
pub(crate) type MetricsHook = Box<dyn Fn(&EngineComponents) -> String + Send + Sync>;

/// Hooks for a node's monitoring and administration endpoints.
pub struct NodeHooks {
    /// Describes the node's certificate and trusted CAs.
    pub credentials: CredentialsFn,
    pub render_metrics: MetricsHook,
    /// Observes every completed request.
    pub requests: Arc<dyn RequestObserver>,
    /// Receives the replication lag behind each peer once per second.
    pub lag: Arc<dyn LagObserver>,
    /// Reports and reloads the active configuration.
    pub configuration: Arc<dyn ConfigProvider>,
    /// `None` if the node does not encrypt its data.
    pub encryption: Option<Arc<dyn EncryptionAdmin>>,
}

impl NodeHooks {
    /// Returns the same hooks with an empty metrics page.
    pub(super) fn without_metrics(&self) -> Self {
        Self {
            credentials: Arc::clone(&self.credentials),
            render_metrics: Box::new(|_| String::new()),
            requests: Arc::clone(&self.requests),
            lag: Arc::clone(&self.lag),
            configuration: Arc::clone(&self.configuration),
            encryption: self.encryption.clone(),
        }
    }
}
