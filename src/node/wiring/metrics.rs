//! Connects the metrics endpoint to the node's state.

use std::sync::Arc;

use atoll_api::RenderMetrics;

use crate::metrics::page::merge_pages;
use crate::wiring::handles::Handles;

/// Renders the metrics of a node as OpenMetrics text.
pub type MetricsHook = Box<dyn Fn(&Handles) -> String + Send + Sync>;

/// Returns a function that renders the metrics of `node` and of its placement engines.
pub fn bind(node: &Arc<Handles>, render: MetricsHook) -> RenderMetrics {
    let handles = Arc::clone(node);
    let operations = Arc::clone(&node.operations);
    let render: Arc<RenderMetrics> = Arc::new(Box::new(move || render(&handles)));
    if let Some(parent) = &node.parent {
        parent
            .handles
            .operations
            .metrics
            .register(parent.id.name, &render);
    }
    Box::new(move || {
        let engines = operations.metrics.running().into_iter();
        engines.fold(render(), |page, (_, engine)| merge_pages(&page, &engine()))
    })
}
