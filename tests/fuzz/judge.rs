//! Runs a target on one input and checks for panics and for excessive memory use, allocations or
//! run time.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;
use std::time::{Duration, Instant};

use counting_allocator::{CountingAllocator, Meter};

use crate::targets::{Target, Verdict};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Wall-clock time limit per input. It is far above normal run times even on a busy machine, and
/// exists to catch runaway loops. The allocation limit catches most of those sooner. Coverage
/// instrumentation makes targets several times slower.
const INPUT_TIME_MAX: Duration = Duration::from_secs(if cfg!(feature = "fuzzer") { 30 } else { 5 });

/// A target's resource limits for one input.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    /// Peak bytes allowed regardless of input size.
    pub(crate) fixed_bytes: usize,
    /// Additional peak bytes allowed per input byte.
    pub(crate) bytes_per_byte: usize,
    /// Allocations allowed per input byte, in addition to [`FIXED_ALLOCATIONS`]. The allocation
    /// count is a machine-independent measure of work.
    pub(crate) allocations_per_byte: u64,
}

/// Allocations allowed regardless of input size. The HTTP API needs several hundred to build a
/// response.
const FIXED_ALLOCATIONS: u64 = 2_000;

/// Description of a failure, prefixed with its kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure(pub(crate) String);

thread_local! {
    /// Extra bytes that count toward the input size, such as decompressed data.
    static EXPANDED_BYTES: Cell<usize> = const { Cell::new(0) };
    /// Message of a panic raised while a target runs on this thread.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static IS_JUDGED: Cell<bool> = const { Cell::new(false) };
}

/// Adds `bytes` to the effective size of the current input, for example after decompression.
pub(crate) fn input_expands_to(bytes: usize) {
    EXPANDED_BYTES.set(EXPANDED_BYTES.get() + bytes);
}

/// Runs the target on an input.
///
/// # Errors
/// Fails if the target panics or exceeds its memory, allocation or time limit.
pub(crate) fn judge(target: &Target, input: &[u8]) -> Result<Verdict, Failure> {
    capture_target_panics();
    EXPANDED_BYTES.set(0);
    IS_JUDGED.set(true);
    let started = Instant::now();
    let meter = Meter::start();
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
    let usage = meter.usage();
    IS_JUDGED.set(false);
    let verdict = match (outcome, PANIC.take()) {
        (Ok(verdict), None) => verdict,
        // Includes panics that were caught, such as those inside actors.
        (_, Some(message)) => return Err(Failure(format!("panic: {message}"))),
        (Err(payload), None) => return Err(Failure(format!("panic: {}", panic_message(&*payload)))),
    };
    let size = input.len() + EXPANDED_BYTES.get();
    let budget = &target.budget;
    let bytes_max = budget.fixed_bytes + budget.bytes_per_byte * size;
    if usage.peak_bytes > bytes_max {
        return Err(Failure(format!(
            "memory: peak of {} bytes for an input of {size} bytes; the limit is {bytes_max}",
            usage.peak_bytes
        )));
    }
    let allocations_max = FIXED_ALLOCATIONS + budget.allocations_per_byte * size as u64;
    if usage.allocations > allocations_max {
        return Err(Failure(format!(
            "steps: {} allocations for an input of {size} bytes; the limit is {allocations_max}",
            usage.allocations
        )));
    }
    let elapsed = started.elapsed();
    if elapsed > INPUT_TIME_MAX {
        return Err(Failure(format!("time: {elapsed:?} for an input of {size} bytes")));
    }
    Ok(verdict)
}

/// Installs a panic hook that records panics in fuzz targets. All other panics are printed as
/// usual.
fn capture_target_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if IS_JUDGED.get() {
                let location = info
                    .location()
                    .map_or(String::new(), |location| format!(" at {location}"));
                PANIC.set(Some(format!("{}{location}", panic_message(info.payload()))));
            } else {
                previous_hook(info);
            }
        }));
    });
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload
        .downcast_ref::<&'static str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("non-string panic payload").to_owned()
}
