//! Reads request bodies with size and time limits, and parses JSON bodies.
//!
//! The declared length is checked before anything is buffered, and buffering never exceeds the
//! limit. Admission control counts received bytes, not declared bytes. Unused bodies are drained so
//! that the client can read the response.

use std::time::Duration;

use atoll_core::model::limits;
use atoll_runtime::admission::Admission;
use axum::body::{Body, HttpBody as _};
use axum::http::{HeaderMap, header};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use crate::parsing;
use crate::problem::{Code, Problem};

/// Maximum buffer reservation as a multiple of the bytes received so far. Prevents a client from
/// reserving memory just by declaring a large body.
const BUFFER_GROWTH_FACTOR: usize = 8;

pub(crate) struct RequestBody {
    stream: Body,
    declared_bytes: Option<u64>,
    /// Remaining time to wait for body data before timing out. Each received byte extends this
    /// time.
    credit: Duration,
    /// Total time spent waiting for the client.
    waited: Duration,
    received_bytes: u64,
    /// Whether a read has timed out. If so, the body is not drained, because draining would stall
    /// too.
    stalled: bool,
    /// Whether the stream has ended or failed.
    finished: bool,
}

impl RequestBody {
    /// Wraps a body stream with an initial read timeout of `timeout`. The timeout is extended by
    /// one second for every [`limits::CLIENT_BYTES_PER_SECOND_MIN`] bytes received.
    pub(crate) fn new(stream: Body, timeout: Duration) -> Self {
        Self {
            declared_bytes: stream.size_hint().exact(),
            waited: Duration::ZERO,
            received_bytes: 0,
            stalled: false,
            finished: stream.is_end_stream(),
            stream,
            credit: timeout,
        }
    }

    /// Returns the length of the body, if the client has declared it.
    pub(crate) fn declared_bytes(&self) -> Option<u64> {
        self.declared_bytes
    }

    /// Removes the unread part of the body, so that another engine can read it.
    pub(crate) fn take(&mut self) -> Body {
        if self.finished {
            return Body::empty();
        }
        self.finished = true;
        std::mem::take(&mut self.stream)
    }

    /// Reads the whole body, counting bytes against `admission` as they arrive.
    ///
    /// # Errors
    /// - 400 if the body is truncated.
    /// - 408 if the body arrives too slowly.
    /// - 413 if the declared or actual size exceeds `bytes_max`.
    /// - 503 if the node has reached its limit of in-flight bytes.
    pub(crate) async fn read(
        &mut self,
        admission: &Admission,
        label: &str,
        bytes_max: usize,
    ) -> Result<Bytes, Problem> {
        let too_large = || Problem::too_large(label, bytes_max);
        let declared = usize::try_from(self.declared_bytes.unwrap_or(0)).map_err(|_| too_large())?;
        // The limit is inclusive.
        if declared > bytes_max {
            return Err(too_large());
        }
        let mut collected = BytesMut::new();
        let mut first = Bytes::new();
        loop {
            let buffered = collected.len() + first.len();
            let Some(data) = self.next_frame(label).await? else {
                break;
            };
            if buffered + data.len() > bytes_max {
                return Err(too_large());
            }
            admission.count_body(data.len())?;
            if buffered == 0 {
                // Avoid copying a body that arrives in a single frame.
                first = data;
                continue;
            }
            if collected.capacity() < buffered + data.len() {
                let capacity = declared
                    .min(buffered * BUFFER_GROWTH_FACTOR)
                    .max(buffered + data.len());
                collected.reserve(capacity - collected.len());
            }
            collected.extend_from_slice(&std::mem::take(&mut first));
            collected.extend_from_slice(&data);
        }
        if collected.len() > limits::THROTTLED_BODY_BYTES_MIN {
            admission.throttle().await;
        }
        Ok(if collected.is_empty() {
            first
        } else {
            collected.freeze()
        })
    }

    /// Returns the next data frame, or `None` at the end of the body. The bytes are not counted for
    /// admission control.
    ///
    /// # Errors
    /// 408 if the body arrives too slowly, or 400 if it is truncated.
    pub(crate) async fn next_frame(&mut self, label: &str) -> Result<Option<Bytes>, Problem> {
        if self.finished {
            return Ok(None);
        }
        let started = Instant::now();
        let data = timeout_at(started + self.credit, self.next_data(label)).await;
        let waited = started.elapsed();
        self.waited += waited;
        let Ok(data) = data else {
            self.stalled = true;
            return Err(too_slow(label, self.received_bytes, self.waited));
        };
        let data = data?;
        let bytes = data.as_ref().map_or(0, Bytes::len) as u64;
        self.received_bytes += bytes;
        // Cap the credit so that a client cannot send quickly at first and then stall for a long
        // time.
        let earned = Duration::from_micros(bytes * 1_000_000 / limits::CLIENT_BYTES_PER_SECOND_MIN);
        let credit = self.credit.saturating_sub(waited) + earned;
        self.credit = credit.min(Duration::from_millis(limits::BODY_READ_MS_MAX));
        Ok(data)
    }

    /// Returns the next data frame, without a timeout.
    async fn next_data(&mut self, label: &str) -> Result<Option<Bytes>, Problem> {
        while !self.finished {
            match self.stream.frame().await {
                None => self.finished = true,
                Some(Ok(frame)) => {
                    // A body of known length ends with its last data frame.
                    self.finished = self.stream.is_end_stream();
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(_)) => {
                    self.finished = true;
                    return Err(Problem::invalid(format!(
                        "{label} ended before it was fully received: nothing was changed"
                    )));
                }
            }
        }
        Ok(None)
    }

    /// Returns whether more body data may arrive. If so, the response must close the connection,
    /// because the HTTP library would otherwise skip the data and start the next request before
    /// this response is written.
    pub(crate) fn is_unread(&self) -> bool {
        !self.finished
    }

    /// Drains the rest of the body, up to a size and time limit.
    pub(crate) async fn discard(&mut self, headers: &HeaderMap) {
        // With `Expect: 100-continue`, the client withholds the body until the server requests it.
        if self.stalled || headers.contains_key(header::EXPECT) {
            return;
        }
        let limit = Duration::from_millis(limits::DISCARDED_BODY_MS_MAX);
        let reading = async {
            let mut discarded = 0;
            while discarded < limits::DISCARDED_BODY_BYTES_MAX {
                match self.next_data("the body").await {
                    Ok(Some(data)) => discarded += data.len(),
                    Ok(None) | Err(_) => return,
                }
            }
        };
        // The response is sent either way. Draining only improves the chance that it is read.
        let _ = tokio::time::timeout(limit, reading).await;
    }
}

fn too_slow(label: &str, bytes: u64, waited: Duration) -> Problem {
    let detail = format!(
        "timed out reading {label}: received {bytes} bytes in {} ms; nothing was changed, retry \
         the request",
        waited.as_millis()
    );
    Problem::new(Code::RequestTimeout, detail).with("committed_locally", false.into())
}

/// Parses JSON regardless of `Content-Type`.
///
/// # Errors
/// 400 with the line and column of the error.
pub(crate) fn parse_json<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| {
        let line = error.line();
        let column = error.column();
        let problem = Problem::invalid(format!("invalid JSON body: {}", parsing::excerpt(&error)));
        problem.with("line", line.into()).with("column", column.into())
    })
}

/// Parses a JSON object. Unlike plain serde, rejects an array of field values.
///
/// # Errors
/// Same as [`parse_json`].
pub(crate) fn parse_object<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Problem> {
    let first = body.iter().find(|byte| !byte.is_ascii_whitespace());
    if first == Some(&b'[') {
        let problem = Problem::invalid("invalid JSON body: it must be an object, not an array");
        return Err(problem.with("line", 1.into()).with("column", 1.into()));
    }
    parse_json(body)
}

#[cfg(test)]
mod tests {
    use atoll_runtime::admission::Admissions;

    use super::*;

    fn body(stream: Body) -> RequestBody {
        RequestBody::new(stream, Duration::from_secs(1))
    }

    fn chunked(chunks: &'static [&'static str]) -> RequestBody {
        let chunks = chunks.iter().map(|chunk| Bytes::from_static(chunk.as_bytes()));
        let stream = futures_util::stream::iter(chunks.map(Ok::<_, std::io::Error>));
        body(Body::from_stream(stream))
    }

    async fn read(body: &mut RequestBody, bytes_max: usize) -> Result<Bytes, Problem> {
        let admission = Admissions::default().admit(0, None).unwrap();
        body.read(&admission, "it", bytes_max).await
    }

    #[tokio::test]
    async fn chunks_are_concatenated_up_to_limit() {
        assert_eq!(read(&mut chunked(&[]), 5).await.unwrap(), "");
        assert_eq!(read(&mut chunked(&["ab"]), 5).await.unwrap(), "ab");
        let frames = &["", "ab", "", "c", "de"];
        assert_eq!(read(&mut chunked(frames), 5).await.unwrap(), "abcde");
        let problem = read(&mut chunked(&["ab", "cd", "ef"]), 5).await.unwrap_err();
        assert_eq!(problem.detail(), "it is larger than the limit of 5 bytes");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_body_times_out() {
        let stalled = Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
        let mut body = RequestBody::new(stalled, Duration::from_millis(10));
        let problem = read(&mut body, 5).await.unwrap_err();
        assert!(
            problem.detail().contains("received 0 bytes in 1"),
            "{}",
            problem.detail()
        );
        let discarded = futures_util::FutureExt::now_or_never(body.discard(&HeaderMap::new()));
        assert!(
            discarded.is_some(),
            "the response must not wait for the rest of the body"
        );
        assert!(body.is_unread());
    }

    #[tokio::test]
    async fn a_large_body_may_take_longer() {
        const FRAME_BYTES: usize = limits::CLIENT_BYTES_PER_SECOND_MIN as usize;
        let frames = futures_util::stream::unfold(0, |sent| async move {
            if sent > 0 {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            (sent < 2).then_some((
                Ok::<_, std::io::Error>(Bytes::from(vec![b'x'; FRAME_BYTES])),
                sent + 1,
            ))
        });
        // The first frame earns the client another second.
        let frames = Body::from_stream(frames);
        let mut body = RequestBody::new(frames, Duration::from_millis(100));
        assert_eq!(read(&mut body, 1 << 20).await.unwrap().len(), 2 * FRAME_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_start_does_not_pay_for_a_long_stall() {
        use futures_util::{StreamExt as _, stream};
        let start = stream::iter([Ok::<_, std::io::Error>(Bytes::from(vec![b'x'; 4 << 20]))]);
        let mut body = body(Body::from_stream(start.chain(stream::pending())));
        let started = Instant::now();
        assert!(read(&mut body, 8 << 20).await.is_err());
        assert_eq!(started.elapsed(), Duration::from_millis(limits::BODY_READ_MS_MAX));
    }

    #[tokio::test]
    async fn truncated_body_is_rejected() {
        let frames = [Ok(Bytes::from_static(b"ab")), Err(std::io::Error::other("reset"))];
        let mut body = body(Body::from_stream(futures_util::stream::iter(frames)));
        let problem = read(&mut body, 5).await.unwrap_err();
        assert!(problem.detail().contains("ended before"), "{}", problem.detail());
    }

    #[tokio::test]
    async fn oversized_declared_length_is_rejected_without_reading() {
        let mut body = body(Body::from("abcdef"));
        assert!(read(&mut body, 5).await.is_err());
        assert_eq!(read(&mut body, 6).await.unwrap(), "abcdef");
    }

    #[tokio::test]
    async fn discard_drains_remaining_body() {
        let mut body = chunked(&["ab", "cd", "ef"]);
        assert!(read(&mut body, 1).await.is_err());
        assert!(body.is_unread());
        body.discard(&HeaderMap::new()).await;
        assert!(!body.is_unread());
    }

    #[test]
    fn parse_object_rejects_arrays() {
        #[derive(Debug, serde::Deserialize)]
        struct Fields {
            field: u8,
        }
        assert_eq!(parse_object::<Fields>(b" {\"field\": 1}").unwrap().field, 1);
        assert!(parse_object::<Fields>(b" [1]").is_err());
        assert!(parse_object::<Fields>(b"1").is_err());
    }

    #[test]
    fn json_errors_include_position() {
        let problem = parse_json::<u8>(b"{\n 1").unwrap_err();
        assert!(problem.detail().contains("line 1"), "{}", problem.detail());
    }
}
