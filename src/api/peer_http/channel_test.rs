//! Tests of the channel that carries proxied requests and responses.

use std::time::Duration;

use atoll_runtime::env::link_conformance::memory_stream;
use axum::body::to_bytes;
use tokio::time::timeout;

use super::*;

const KEY: Option<[u8; 32]> = Some([7; 32]);

fn end(stream: Stream, side: Side) -> (Outgoing, Incoming) {
    let permits = Permits::exempt().unwrap();
    open(stream, StreamCipher::new(KEY), side, Arc::new(permits))
}

/// The in-memory stream is unbounded, so only credits can stop the sender.
#[tokio::test(start_paused = true)]
async fn slow_reader_limits_the_sender_to_one_window() {
    let (near, far) = memory_stream();
    let (_, incoming) = end(near, Side::Client);
    let (server, _) = end(far, Side::Server);
    let piece = Bytes::from(vec![1; 1024]);
    let mut sent = 0;
    while timeout(Duration::from_secs(1), server.send_data(piece.clone()))
        .await
        .is_ok()
    {
        sent += piece.len();
        assert!(sent <= PROXY_WINDOW_BYTES);
    }
    let sending = async {
        server
            .send_data(vec![1; 3 * PROXY_LARGE_WINDOW_BYTES].into())
            .await;
        server.send(ProxyFrame::End).await;
    };
    let ((), body) = tokio::join!(sending, to_bytes(incoming.into_body(None), usize::MAX));
    assert_eq!(body.unwrap().len(), sent + 3 * PROXY_LARGE_WINDOW_BYTES);
    server.closed().await;
}

#[tokio::test]
async fn truncated_or_manipulated_bodies_fail() {
    let seal = |sender, sequence, frame: ProxyFrame| {
        let context = context(sender, sequence);
        StreamCipher::new(KEY).get().seal(&context, codec::encode(&frame))
    };
    let data = |bytes| seal(Side::Server, 0, ProxyFrame::Data(vec![1; bytes].into()));
    let last = |sequence| seal(Side::Server, sequence, ProxyFrame::End);
    for (case, frames, length) in [
        ("complete", vec![data(5), last(1)], None),
        ("truncated", vec![data(5)], None),
        ("too short", vec![data(5), last(1)], Some(6)),
        ("too long", vec![data(5), last(1)], Some(4)),
        ("dropped frame", vec![data(5), last(2)], None),
        ("repeated frame", vec![data(5), data(5), last(2)], None),
        ("reflected", vec![seal(Side::Client, 0, ProxyFrame::End)], None),
        ("forged", vec![codec::encode(&ProxyFrame::End)], None),
        ("beyond the window", vec![data(PROXY_WINDOW_BYTES), last(1)], None),
    ] {
        let (near, mut far) = memory_stream();
        for frame in frames {
            far.sender.send(frame.into()).await.unwrap();
        }
        drop(far);
        let body = end(near, Side::Client).1.into_body(length);
        assert_eq!(
            to_bytes(body, usize::MAX).await.is_ok(),
            case == "complete",
            "{case}"
        );
    }
}

#[tokio::test]
async fn window_grows_in_steps_up_to_its_limit() {
    let (near, _far) = memory_stream();
    let mut incoming = end(near, Side::Client).1;
    let growth: usize = (0..10).map(|_| incoming.grow()).sum();
    assert_eq!(growth, PROXY_LARGE_WINDOW_BYTES);
}
