//! The W3C Trace Context `traceparent` header. The context propagates with the work that a request
//! causes. It is purely diagnostic and is never stored in a row or log entry.

use std::fmt;
use std::str::FromStr;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

// Positions of the dashes that follow the fields of a `traceparent` header.
const VERSION_END: usize = 2;
const TRACE_END: usize = 35;
const SPAN_END: usize = 52;

const INVALID_VERSION: u128 = 0xff;

/// Identifies a trace. Never 0.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{_0:032x}")]
pub struct TraceId(pub u128);

/// Identifies a span within a trace. Never 0.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{_0:016x}")]
pub struct SpanId(pub u64);

/// Identifies the parent span for new spans in a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceContext {
    pub trace: TraceId,
    pub span: SpanId,
    /// Whether the trace's spans are recorded. Unsampled traces add no overhead.
    pub is_sampled: bool,
}

/// Error returned when parsing an invalid `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid traceparent: use 00-TRACE-PARENT-FLAGS with 32, 16 and 2 lowercase hexadecimal digits")]
pub struct TraceContextError;

/// The `sampled` bit of the trace flags.
const SAMPLED: u8 = 1;
/// Length of a version 00 `traceparent`. Later versions may append fields.
const LEN: usize = 55;

impl fmt::Debug for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = if self.is_sampled { SAMPLED } else { 0 };
        write!(f, "00-{}-{}-{flags:02x}", self.trace, self.span)
    }
}

impl FromStr for TraceContext {
    type Err = TraceContextError;

    fn from_str(text: &str) -> Result<Self, TraceContextError> {
        let version = hex(text.get(..VERSION_END))?;
        let (head, rest) = text.split_at_checked(LEN).ok_or(TraceContextError)?;
        let has_valid_suffix = rest.is_empty() || (version > 0 && rest.starts_with('-'));
        let dashes = [VERSION_END, TRACE_END, SPAN_END].map(|index| head.as_bytes()[index]);
        // The specification forbids version ff.
        if version == INVALID_VERSION || !has_valid_suffix || dashes != [b'-'; 3] {
            return Err(TraceContextError);
        }
        let trace = hex(head.get(VERSION_END + 1..TRACE_END))?;
        let span = hex(head.get(TRACE_END + 1..SPAN_END))?;
        let flags = hex(head.get(SPAN_END + 1..))?;
        if trace == 0 || span == 0 {
            return Err(TraceContextError);
        }
        Ok(Self {
            trace: TraceId(trace),
            span: SpanId(u64::try_from(span).map_err(|_| TraceContextError)?),
            is_sampled: flags & u128::from(SAMPLED) != 0,
        })
    }
}

/// Parses lowercase hexadecimal digits. `from_str_radix` alone would also accept a sign and
/// uppercase digits.
fn hex(digits: Option<&str>) -> Result<u128, TraceContextError> {
    let digits = digits.ok_or(TraceContextError)?;
    let is_hex = digits
        .bytes()
        .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let number = u128::from_str_radix(digits, 16).ok().filter(|_| is_hex);
    number.ok_or(TraceContextError)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn traceparent_follows_w3c_format() {
        let context: TraceContext = TEXT.parse().unwrap();
        assert_eq!(context.trace.to_string(), "4bf92f3577b34da6a3ce929d0e0e4736");
        assert_eq!(context.span.to_string(), "00f067aa0ba902b7");
        assert!(context.is_sampled);
        assert_eq!(context.to_string(), TEXT);
        let later: TraceContext = TEXT.replace("00-4", "01-4").parse().unwrap();
        assert_eq!(later, context);
        assert!(
            format!("{}-more", TEXT.replace("00-4", "cc-4"))
                .parse::<TraceContext>()
                .is_ok()
        );
        let unsampled: TraceContext = TEXT.replace("b7-01", "b7-02").parse().unwrap();
        assert!(!unsampled.is_sampled);
    }

    #[test]
    fn invalid_traceparent_is_rejected() {
        let zeros = "0".repeat(32);
        for bad in [
            "",
            "00",
            "x",
            &TEXT.replace("00-4", "ff-4"),
            &TEXT.to_uppercase(),
            &TEXT.replace('-', "_"),
            &format!("{TEXT}-more"),
            &format!("{}x", TEXT.replace("00-4", "01-4")),
            &TEXT[..54],
            &TEXT.replace("4bf92f3577b34da6a3ce929d0e0e4736", &zeros),
            &TEXT.replace("00f067aa0ba902b7", &zeros[..16]),
            &TEXT.replace("00f067aa", "+0f067aa"),
            &TEXT.replace("4bf9", "4bé"),
        ] {
            assert_eq!(bad.parse::<TraceContext>(), Err(TraceContextError), "{bad}");
        }
    }
}
