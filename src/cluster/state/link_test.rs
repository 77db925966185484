//! Tests of the status that a link reports when several conditions apply.

use async_trait::async_trait;
use atoll_runtime::env::{LinkError, PeerIdentity, Stream};

use super::*;

/// A stub connection whose stream operations time out.
struct StubConnection(PeerIdentity);

#[async_trait]
impl Connection for StubConnection {
    fn peer(&self) -> &PeerIdentity {
        &self.0
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        Err(LinkError::TimedOut)
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        Err(LinkError::TimedOut)
    }

    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    fn close(&self, _code: CloseCode, _reason: &str) {}

    async fn closed(&self) -> LinkError {
        LinkError::TimedOut
    }
}

fn connection() -> Arc<dyn Connection> {
    Arc::new(StubConnection(PeerIdentity {
        cluster: "test".parse().unwrap(),
        region: "eu-west".parse().unwrap(),
        node: "eu-west-1".parse().unwrap(),
        certificate_expires: SystemTime::UNIX_EPOCH,
    }))
}

fn new_link() -> Link {
    let target = DialTarget {
        region: "eu-west".parse().unwrap(),
        node: "eu-west-1".parse().unwrap(),
        address: "localhost:1".to_owned(),
    };
    Link::new(
        target,
        PartitionCount::new(1).unwrap(),
        Arc::default(),
        200,
        LeadershipClaim::empty(),
    )
}

#[test]
fn silence_is_confirmed_only_after_queued_messages_could_be_read() {
    let link = new_link();
    link.on_message(Tick::from_millis(0));
    assert!(!link.confirm_silence(Tick::from_millis(2000)));
    link.on_message(Tick::from_millis(2010));
    assert!(!link.confirm_silence(Tick::from_millis(4000)));
    assert!(link.confirm_silence(Tick::from_millis(4200)));
}

#[test]
fn returning_peer_is_awaited_throughout_the_dial_backoff() {
    let link = new_link();
    for (ms, is_awaited) in [(0, true), (11_000, true), (12_000, false)] {
        let now = Tick::from_millis(ms);
        link.on_message(now);
        assert_eq!(link.has_just_changed(now, 1500), is_awaited);
    }
}

#[test]
fn start_and_pause_excuse_silence_for_a_limited_time() {
    let at = Tick::from_millis;
    let link = new_link();
    link.start_detection(at(1000));
    assert!(link.is_reconnecting(at(4999)));
    assert!(!link.is_reconnecting(at(5000)));
    link.on_message(at(10_000));
    link.discount_pause(20_000, at(30_000));
    assert!(link.is_reconnecting(at(33_999)));
    assert!(!link.is_reconnecting(at(34_000)));
    // The peer was already down before this pause.
    link.discount_pause(5000, at(50_000));
    assert!(!link.is_reconnecting(at(50_000)));
}

#[test]
fn quarantine_reason_survives_connection_changes() {
    let link = new_link();
    let status = |millis| {
        let view = link.view(Tick::from_millis(millis));
        (view.quarantined_until.is_some(), view.last_error)
    };
    let ahead = Some("ahead".to_owned());
    let closed = Some("closed".to_owned());
    link.quarantine(Tick::from_millis(100), "ahead".to_owned());
    link.set_outbound(Some(connection()));
    assert_eq!(status(99), (true, ahead.clone()));
    link.set_outbound(None);
    link.record_error("closed".to_owned());
    assert_eq!(status(99), (true, ahead));
    assert_eq!(status(100), (false, closed));
    link.set_outbound(Some(connection()));
    assert_eq!(status(100), (false, None));
}
