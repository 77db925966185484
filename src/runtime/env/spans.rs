//! Port for exporting trace spans. Sinks must be fast and infallible.

use atoll_core::model::time::WallTime;
use atoll_core::model::{SpanId, TraceContext};

/// Relationship of a span to its parent and children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanKind {
    /// Handles an incoming request.
    Server,
    /// Sends a request and waits for the response.
    Client,
    /// Performs part of the parent's work.
    Internal,
    /// Processes a message sent by the parent, possibly long after the parent ended.
    Consumer,
}

/// Value of a span attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpanValue {
    Text(String),
    /// A count or a code.
    Number(i64),
}

impl From<String> for SpanValue {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<u16> for SpanValue {
    fn from(number: u16) -> Self {
        Self::Number(number.into())
    }
}

/// A completed span, ready for export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishedSpan {
    /// Identifies the span and its trace.
    pub context: TraceContext,
    /// `None` for a root span.
    pub parent: Option<SpanId>,
    pub kind: SpanKind,
    /// Operation name. Must have low cardinality.
    pub name: String,
    pub started: WallTime,
    pub ended: WallTime,
    /// Whether the operation failed with a server-side error.
    pub is_failed: bool,
    pub attributes: Vec<(&'static str, SpanValue)>,
}

/// Receives finished spans.
pub trait SpanSink: Send + Sync + 'static {
    /// Records a span. Called on the thread that did the work, so it must not block. Drops the span
    /// if the buffer is full.
    fn record(&self, span: FinishedSpan);
}
