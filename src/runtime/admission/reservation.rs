//! Memory that remains charged to a client after its request has ended.

use std::sync::Arc;

use atoll_core::model::RequestError;
use bytes::Bytes;

use crate::admission::pools::{Budget, PoolShare};
use crate::admission::{Admission, AdmissionState};

/// A part of a pool, released on drop. It does not count as a request in flight, so shutdown does
/// not wait for slow readers.
#[derive(Debug)]
pub struct Reservation {
    state: Arc<AdmissionState>,
    share: Option<Arc<PoolShare>>,
    budget: Budget,
    bytes: usize,
}

impl Reservation {
    /// Creates an empty reservation for the client of a request.
    pub fn new(admission: &Admission, budget: Budget) -> Self {
        Self {
            state: Arc::clone(&admission.slot.state),
            share: admission.slot.share.clone(),
            budget,
            bytes: 0,
        }
    }

    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if the client's or the node's limit would be exceeded.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), RequestError> {
        if bytes > self.bytes {
            self.state
                .take(self.share.as_deref(), self.budget, bytes - self.bytes, self.bytes)?;
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Charges a buffer to the same client and pool until the returned buffer is dropped.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if the client's or the node's limit would be exceeded.
    pub fn count(&self, bytes: Bytes) -> Result<Bytes, RequestError> {
        let mut reservation = Self {
            state: Arc::clone(&self.state),
            share: self.share.clone(),
            budget: self.budget,
            bytes: 0,
        };
        reservation.grow_to(bytes.len())?;
        Ok(Bytes::from_owner(CountedBuffer {
            bytes,
            _reservation: reservation,
        }))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.state.release(self.share.as_deref(), self.budget, self.bytes);
    }
}

struct CountedBuffer {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for CountedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
