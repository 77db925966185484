//! Charges for memory that a request uses only while its input is parsed (decision 0120).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use atoll_core::model::{RequestError, limits};

use crate::admission::pools::Budget;
use crate::admission::{Admission, AdmissionState, Admissions, NotAdmitted, RequestSlot};

/// Largest estimate that needs no pool before authentication. Fits a JWT of 7 KiB, so that a flood
/// of larger tokens cannot block ordinary sign-ins. The connection limit bounds the total.
const FREE_UNIDENTIFIED_BYTES: usize = 256 * 1024;

/// A memory charge that is released on drop. The default value charges nothing.
#[derive(Debug, Default)]
pub struct Scratch {
    payer: Option<Payer>,
    bytes: usize,
}

#[derive(Debug)]
enum Payer {
    Request(Arc<RequestSlot>),
    Unidentified(Arc<AdmissionState>),
}

impl Scratch {
    /// Charges `bytes` to the client of an admitted request.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if the client's or the node's memory limit would be exceeded.
    pub fn for_request(admission: &Admission, bytes: usize) -> Result<Self, RequestError> {
        if bytes == 0 {
            return Ok(Self::default());
        }
        admission.count_body(bytes)?;
        let payer = Some(Payer::Request(Arc::clone(&admission.slot)));
        Ok(Self { payer, bytes })
    }

    /// Charges `bytes` for a request that has not been authenticated yet. All such requests share
    /// one pool, so the charge must be dropped before waiting for the client. Small amounts are
    /// free, so that ordinary requests never depend on that pool.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if the pool is exhausted.
    pub fn for_unidentified(admissions: &Admissions, bytes: usize) -> Result<Self, RequestError> {
        if bytes <= FREE_UNIDENTIFIED_BYTES {
            return Ok(Self::default());
        }
        let state = &admissions.in_flight;
        let before = state.unidentified_bytes.fetch_add(bytes, Ordering::Relaxed);
        let payer = Some(Payer::Unidentified(Arc::clone(state)));
        let scratch = Self { payer, bytes };
        if before + bytes > limits::UNIDENTIFIED_BYTES_MAX {
            admissions.record_rejection(NotAdmitted::Bytes);
            let reason = "this node has reached its limit of large requests that await authentication; \
                          retry in a second";
            return Err(RequestError::Overloaded(reason.to_owned()));
        }
        #[cfg(any(test, feature = "testing"))]
        state.record_peak();
        Ok(scratch)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        match &self.payer {
            None => {}
            Some(Payer::Request(slot)) => {
                slot.body_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
                slot.state
                    .release(slot.share.as_deref(), Budget::BodyBytes, self.bytes);
            }
            Some(Payer::Unidentified(state)) => {
                state.unidentified_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl AdmissionState {
    pub(super) fn record_peak(&self) {
        let budgets = Budget::ALL
            .into_iter()
            .filter(|budget| *budget != Budget::Requests);
        let admitted: usize = budgets.map(|budget| self.node.used(budget)).sum();
        let bytes = admitted + self.unidentified_bytes.load(Ordering::Relaxed);
        self.peak_bytes.fetch_max(bytes, Ordering::Relaxed);
    }
}

#[cfg(any(test, feature = "testing"))]
impl Admissions {
    /// Returns the highest total charge of the memory pools since the previous call.
    pub fn take_peak_bytes(&self) -> usize {
        self.in_flight.peak_bytes.swap(0, Ordering::Relaxed)
    }
}
