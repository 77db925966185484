//! Connects the metrics endpoint to the node's state.

use std::sync::Arc;

use crate::api::RenderMetrics;
use crate::node::metrics::MetricsHook;
use crate::node::wiring::handles::Handles;

/// Returns a function that renders the metrics of `node`.
pub(crate) fn bind(node: &Arc<Handles>, render: MetricsHook) -> RenderMetrics {
    let node = Arc::clone(node);
    Box::new(move || render(&node))
}
