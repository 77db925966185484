//! Connects the metrics endpoint to the node's state.

use std::sync::Arc;

use crate::context::NodeContext;
use crate::node::metrics::MetricsHook;

/// Returns a function that renders the metrics of `context`.
pub(crate) fn bind(context: &Arc<NodeContext>, render: MetricsHook) -> Box<dyn Fn() -> String + Send + Sync> {
    let context = Arc::clone(context);
    Box::new(move || render(&context))
}
