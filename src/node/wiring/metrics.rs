//! Connects the metrics endpoint to the node's state.

use std::sync::Arc;

use crate::api::RenderMetrics;
use crate::node::wiring::handles::Handles;

/// Renders the metrics of a node as OpenMetrics text.
pub(crate) type MetricsHook = Box<dyn Fn(&Handles) -> String + Send + Sync>;

/// Returns a function that renders the metrics of `node`.
pub(crate) fn bind(node: &Arc<Handles>, render: MetricsHook) -> RenderMetrics {
    let node = Arc::clone(node);
    Box::new(move || render(&node))
}
