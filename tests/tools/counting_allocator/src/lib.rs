//! Wraps the system allocator with per-thread accounting, so that the fuzzer can detect decoders
//! whose memory use is out of proportion to their input.
//!
//! This is a separate package because an allocator requires unsafe code, which `atoll` forbids.
//! Only tests may depend on it. Allocations by C libraries are not counted.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// A thread's allocation statistics since [`Meter::start`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Peak number of live bytes.
    pub peak_bytes: usize,
    /// Number of allocations, including reallocations.
    pub allocations: u64,
}

/// Measures allocations on the thread that started it.
#[derive(Debug)]
pub struct Meter {
    base_bytes: isize,
    base_allocations: u64,
}

thread_local! {
    // These are const-initialized and have no destructors, so access never allocates and works
    // during thread teardown. The byte counts are signed because a thread may free another thread's
    // memory.
    static CURRENT: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

impl Meter {
    /// Starts measuring the current thread. Use one meter at a time: starting another resets the
    /// peak.
    #[must_use]
    pub fn start() -> Self {
        let base_bytes = CURRENT.get();
        PEAK.set(base_bytes);
        Self {
            base_bytes,
            base_allocations: ALLOCATIONS.get(),
        }
    }

    /// Returns the current thread's usage since the meter started.
    #[must_use]
    pub fn usage(&self) -> Usage {
        Usage {
            peak_bytes: usize::try_from(PEAK.get() - self.base_bytes).unwrap_or(0),
            allocations: ALLOCATIONS.get() - self.base_allocations,
        }
    }
}

/// The system allocator with allocation counting. Install it as a test binary's global allocator.
#[derive(Debug)]
pub struct CountingAllocator;

fn grown(bytes: usize) {
    let current = CURRENT.get() + bytes.cast_signed();
    CURRENT.set(current);
    PEAK.set(PEAK.get().max(current));
    ALLOCATIONS.set(ALLOCATIONS.get() + 1);
}

fn shrunk(bytes: usize) {
    CURRENT.set(CURRENT.get() - bytes.cast_signed());
}

// SAFETY: every call is forwarded to the system allocator with unchanged arguments, and counting
// does not touch the allocated memory.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        grown(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        grown(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        shrunk(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // The old and new blocks may coexist, so the peak counts both.
        grown(new_size);
        shrunk(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { System.realloc(pointer, layout, new_size) }
    }
}
