//! Which requests are worked on: so many, and so many bytes of them and of their answers, at a time, and none any more once the node
//! stops.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use crate::context::counts::Counter;
use crate::context::errors::RegionError;
use crate::context::key_usage::{KeyPlace, TenantUsage};
use crate::context::tracer::WriteTrace;
use crate::model::limits;

const MUCH_OF_TENANT: &str = "as many bytes of requests and answers of your tenant in memory as it may";

/// Why a request was not admitted, or not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotAdmitted {
    /// As many as may be are under way.
    Requests,
    /// The bodies of those under way are as large as they may be together.
    Bytes,
    /// The answers that clients have not taken yet are as large as they may be together.
    Answers,
    Stopping,
    /// The node was removed from its region.
    Expelled,
    /// Whoever asks does so more often than they may.
    Rate,
    /// As many as may be of one key or tenant are under way.
    Key,
}

impl NotAdmitted {
    pub const ALL: [Self; 7] = [
        Self::Requests,
        Self::Bytes,
        Self::Answers,
        Self::Stopping,
        Self::Expelled,
        Self::Rate,
        Self::Key,
    ];

    /// Its name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Bytes => "bytes",
            Self::Answers => "answers",
            Self::Stopping => "stopping",
            Self::Expelled => "expelled",
            Self::Rate => "rate",
            Self::Key => "key",
        }
    }
}

/// The places for requests of one node.
#[derive(Debug, Default)]
pub struct Admissions {
    under_way: Arc<UnderWay>,
    is_leaving: AtomicBool,
    is_stopping: AtomicBool,
}

/// What is under way now, and what was refused since the start.
#[derive(Debug, Default)]
struct UnderWay {
    requests: AtomicUsize,
    body_bytes: AtomicUsize,
    answer_bytes: AtomicUsize,
    refused: [Counter; NotAdmitted::ALL.len()],
}

impl UnderWay {
    fn unavailable(&self, why: NotAdmitted, reason: String) -> RegionError {
        self.refused[why as usize].note();
        RegionError::unavailable(reason)
    }

    fn overloaded(&self, why: NotAdmitted, what: &str) -> RegionError {
        self.refused[why as usize].note();
        RegionError::Overloaded(format!("this node has {what}; try again in a second"))
    }
}

/// Takes some of what there is; false if that would be more than `max`.
pub(super) fn take(taken: &AtomicUsize, more: usize, max: usize) -> bool {
    // `<=`: exactly the limit is allowed.
    let is_free = taken.fetch_add(more, Ordering::Relaxed).saturating_add(more) <= max;
    if !is_free {
        taken.fetch_sub(more, Ordering::Relaxed);
    }
    is_free
}

/// How much of `max` may be taken: what is large leaves the last quarter to the rest.
fn share_of(max: usize, is_large: bool) -> usize {
    if is_large { max - max / 4 } else { max }
}

/// The right to have one request worked on. Whoever works on it has a copy; it is given back with the last.
#[derive(Debug, Clone)]
pub struct Admission {
    place: Arc<Place>,
    /// Of a write that is followed. It goes wherever the write does.
    pub(crate) trace: Option<Box<WriteTrace>>,
}

#[derive(Debug)]
struct Place {
    among: Arc<UnderWay>,
    body_bytes: AtomicUsize,
    of_key: Option<KeyPlace>,
}

impl Place {
    fn tenant(&self) -> Option<&Arc<TenantUsage>> {
        self.of_key.as_ref()?.tenant()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let body_bytes = *self.body_bytes.get_mut();
        if let Some(tenant) = self.tenant() {
            tenant.give_back_bytes(body_bytes);
        }
        self.among.body_bytes.fetch_sub(body_bytes, Ordering::Relaxed);
        self.among.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Admission {
    /// Counts bytes of the request's body that have arrived. Where bodies have taken much already, small ones still pass: a few
    /// large ones that come slowly must not stop all writes.
    pub fn count_body(&self, bytes: usize) -> Result<(), RegionError> {
        let own = self.place.body_bytes.load(Ordering::Relaxed) + bytes;
        let max = share_of(limits::ADMITTED_BYTES_MAX, own > limits::SMALL_BODY_BYTES_MAX);
        let (among, tenant) = (&self.place.among, self.place.tenant());
        if tenant.is_some_and(|tenant| !tenant.take_bytes(bytes)) {
            return Err(among.overloaded(NotAdmitted::Bytes, MUCH_OF_TENANT));
        }
        if !take(&among.body_bytes, bytes, max) {
            if let Some(tenant) = tenant {
                tenant.give_back_bytes(bytes);
            }
            let what = "as many bytes of requests under way as it may";
            return Err(among.overloaded(NotAdmitted::Bytes, what));
        }
        self.place.body_bytes.store(own, Ordering::Relaxed);
        Ok(())
    }

    /// Whether the request was made with the key of a tenant.
    pub fn is_of_tenant(&self) -> bool {
        self.place.tenant().is_some()
    }

    /// Waits until it is the turn of this request among those of its tenant that read many rows. None where it has no tenant.
    pub async fn scan_turn(&self) -> Option<OwnedSemaphorePermit> {
        let scans = Arc::clone(&self.place.tenant()?.scans);
        scans.acquire_owned().await.ok()
    }

    /// Counts an answer until the last of its bytes is written or given up: what is returned are the same bytes, which tell.
    pub fn count_answer(&self, bytes: Bytes) -> Result<Bytes, RegionError> {
        let among = &self.place.among;
        let is_large = bytes.len() > limits::VALUE_ANSWER_BYTES_MAX;
        let max = share_of(limits::ANSWER_BYTES_MAX, is_large);
        let tenant = self.place.tenant().cloned();
        if tenant
            .as_ref()
            .is_some_and(|tenant| !tenant.take_bytes(bytes.len()))
        {
            return Err(among.overloaded(NotAdmitted::Answers, MUCH_OF_TENANT));
        }
        if !take(&among.answer_bytes, bytes.len(), max) {
            if let Some(tenant) = tenant {
                tenant.give_back_bytes(bytes.len());
            }
            let what = "as many bytes of answers that wait for their readers as it may";
            return Err(among.overloaded(NotAdmitted::Answers, what));
        }
        Ok(Bytes::from_owner(CountedAnswer {
            bytes,
            among: Arc::clone(among),
            tenant,
        }))
    }
}

/// An answer in memory. Its request is done: a node that stops need not wait for who reads slowly.
struct CountedAnswer {
    bytes: Bytes,
    among: Arc<UnderWay>,
    tenant: Option<Arc<TenantUsage>>,
}

impl AsRef<[u8]> for CountedAnswer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CountedAnswer {
    fn drop(&mut self) {
        let answer_bytes = &self.among.answer_bytes;
        answer_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
        if let Some(tenant) = &self.tenant {
            tenant.give_back_bytes(self.bytes.len());
        }
    }
}

impl Admissions {
    /// Admits a request that no client has made with a key.
    pub fn admit(&self, body_bytes: usize, expelled: Option<String>) -> Result<Admission, RegionError> {
        self.admit_of_key(None, body_bytes, expelled)
    }

    /// Admits a request of which `body_bytes` are here, unless the node is `expelled` from its region. It keeps its place among those of its key
    /// for as long.
    pub fn admit_of_key(
        &self,
        of_key: Option<KeyPlace>,
        body_bytes: usize,
        expelled: Option<String>,
    ) -> Result<Admission, RegionError> {
        let among = &self.under_way;
        if self.is_stopping() {
            let reason = "this node is shutting down; use another".to_owned();
            return Err(among.unavailable(NotAdmitted::Stopping, reason));
        }
        if let Some(reason) = expelled {
            return Err(among.unavailable(NotAdmitted::Expelled, reason));
        }
        if !take(&among.requests, 1, limits::ADMITTED_REQUESTS_MAX) {
            let what = "as many requests under way as it may";
            return Err(among.overloaded(NotAdmitted::Requests, what));
        }
        let place = Place {
            among: Arc::clone(among),
            body_bytes: AtomicUsize::new(0),
            of_key,
        };
        let admission = Admission {
            place: Arc::new(place),
            trace: None,
        };
        if body_bytes > 0 {
            admission.count_body(body_bytes)?;
        }
        Ok(admission)
    }

    /// The node is about to stop: whoever asks whether to send requests is told not to, and what comes all the same is
    /// admitted.
    pub fn leave(&self) {
        self.is_leaving.store(true, Ordering::Release);
    }

    pub fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Acquire)
    }

    /// From here on nothing new is admitted; what was admitted is finished.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Waits until no request has come to this node, which stops, for so long. The caller bounds the time.
    pub async fn wait_until_quiet(&self, quiet: Duration) {
        loop {
            let before = self.refused(NotAdmitted::Stopping);
            tokio::time::sleep(quiet).await;
            if self.refused(NotAdmitted::Stopping) == before {
                return;
            }
        }
    }

    /// Requests that are admitted and not finished.
    pub fn under_way(&self) -> usize {
        self.under_way.requests.load(Ordering::Relaxed)
    }

    /// A request was refused before it was to be admitted.
    pub(super) fn note_refusal(&self, why: NotAdmitted) {
        self.under_way.refused[why as usize].note();
    }

    /// How many were refused for a reason.
    pub fn refused(&self, why: NotAdmitted) -> u64 {
        self.under_way.refused[why as usize].get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::errors::RegionError;

    #[test]
    fn places_come_back_and_refusals_are_counted_by_their_reason() {
        let admissions = Admissions::default();
        let places = (0..limits::ADMITTED_REQUESTS_MAX).map(|_| admissions.admit(0, None).unwrap());
        let places: Vec<_> = places.collect();
        assert_eq!(admissions.under_way(), limits::ADMITTED_REQUESTS_MAX);
        assert!(admissions.admit(0, None).is_err());
        let kept = places[0].clone();
        drop(places);
        assert_eq!(admissions.under_way(), 1, "who still works on it keeps its place");
        drop(kept);
        assert_eq!(admissions.under_way(), 0);
        assert!(admissions.admit(0, Some("removed".to_owned())).is_err());
        admissions.leave();
        assert!(admissions.is_leaving() && admissions.admit(0, None).is_ok());
        admissions.stop();
        let refused = admissions.admit(0, None).unwrap_err();
        assert!(matches!(refused, RegionError::Unavailable { .. }));
        for (why, times) in [
            (NotAdmitted::Requests, 1),
            (NotAdmitted::Expelled, 1),
            (NotAdmitted::Stopping, 1),
            (NotAdmitted::Bytes, 0),
        ] {
            assert_eq!(admissions.refused(why), times, "{}", why.name());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_not_quiet_while_requests_are_refused() {
        let (admissions, begun) = (Admissions::default(), tokio::time::Instant::now());
        admissions.stop();
        let asking = async {
            for _ in 0..5 {
                tokio::time::sleep(Duration::from_millis(70)).await;
                admissions.admit(0, None).unwrap_err();
            }
        };
        tokio::join!(asking, admissions.wait_until_quiet(Duration::from_millis(100)));
        assert_eq!(begun.elapsed(), Duration::from_millis(500));
    }

    #[test]
    fn large_bodies_leave_room_for_small_ones() {
        let admissions = Admissions::default();
        let large = |_| admissions.admit(limits::BATCH_BODY_BYTES_MAX, None);
        let bodies: Vec<_> = (0..1000).map(large).take_while(Result::is_ok).collect();
        let taken = bodies.len() * limits::BATCH_BODY_BYTES_MAX;
        assert!(taken <= limits::ADMITTED_BYTES_MAX / 4 * 3);
        let small = admissions.admit(limits::SMALL_BODY_BYTES_MAX, None).unwrap();
        assert!(
            small.count_body(limits::BATCH_BODY_BYTES_MAX).is_err(),
            "it is not small any more"
        );
        drop((bodies, small));
        assert_eq!(admissions.under_way.body_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(admissions.under_way(), 0);
    }

    #[test]
    fn an_answer_counts_until_its_last_byte_is_gone() {
        let admissions = Admissions::default();
        let admission = admissions.admit(0, None).unwrap();
        // Two of them are three quarters.
        let page = Bytes::from(vec![b'x'; limits::ANSWER_BYTES_MAX / 8 * 3]);
        let first = admission.count_answer(page.clone()).unwrap();
        let second = admission.count_answer(page.clone()).unwrap();
        drop(admission);
        assert_eq!(admissions.under_way(), 0, "nobody works on what is only read");
        let rest = first.slice(first.len() - 1..);
        drop(first);
        let other = admissions.admit(0, None).unwrap();
        let large = page.slice(..=limits::VALUE_ANSWER_BYTES_MAX);
        let refused = other.count_answer(large).unwrap_err();
        assert!(matches!(refused, RegionError::Overloaded(_)));
        assert_eq!(admissions.refused(NotAdmitted::Answers), 1);
        let value = page.slice(..limits::VALUE_ANSWER_BYTES_MAX);
        assert!(other.count_answer(value).is_ok(), "single values still pass");
        drop(rest);
        assert_eq!(other.count_answer(page.clone()).unwrap(), page);
        drop(second);
        assert_eq!(admissions.under_way.answer_bytes.load(Ordering::Relaxed), 0);
    }
}
