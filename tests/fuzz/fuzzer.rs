//! The libFuzzer binary for all targets, which `scripts/ci/fuzz` builds and runs.
//!
//! `ATOLL_FUZZ_TARGET` selects the target. If `ATOLL_FUZZ_LAST_INPUT` names a file, each input is
//! written to that file before it runs. Without a sanitizer, libFuzzer itself cannot save an input
//! that overflows the stack.
#![no_main]
#![allow(clippy::unwrap_used, reason = "targets report failures by panicking")]

mod entry_points;
mod judge;
mod targets;

use std::env;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::LazyLock;

use libfuzzer_sys::{Corpus, fuzz_mutator, fuzz_target, fuzzer_mutate};

use crate::targets::Target;

/// Maximum size of an input that is kept for further mutation. Small inputs find nearly all bugs,
/// and do so faster.
const KEPT_BYTES_MAX: usize = 4 * 1024;

/// One in this many mutations inflates the input. An inflated input costs as much as a hundred
/// regular inputs, and libFuzzer mutates it up to four more times.
const INFLATED_ONE_IN: u32 = 512;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("ATOLL_FUZZ_TARGET").unwrap_or_default();
    let target = targets::ALL.iter().find(|target| target.name == name);
    target.expect("ATOLL_FUZZ_TARGET names a target")
});

static LAST_INPUT: LazyLock<Option<File>> =
    LazyLock::new(|| env::var_os("ATOLL_FUZZ_LAST_INPUT").map(|path| File::create(path).unwrap()));

fuzz_target!(|input: &[u8]| -> Corpus {
    if let Some(file) = &*LAST_INPUT {
        file.write_all_at(input, 0).unwrap();
        file.set_len(input.len() as u64).unwrap();
    }
    match judge::judge(&TARGET, input) {
        Ok(_) if input.len() <= KEPT_BYTES_MAX => Corpus::Keep,
        Ok(_) => Corpus::Reject,
        Err(failure) => {
            eprintln!("{}", failure.0);
            std::process::abort()
        }
    }
});

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    if seed.is_multiple_of(INFLATED_ONE_IN) && (1..max_size / 2).contains(&size) {
        let inflated = inflate(&data[..size], max_size, (seed / INFLATED_ONE_IN) as usize);
        let size = inflated.len().min(max_size);
        data[..size].copy_from_slice(&inflated[..size]);
        size
    } else {
        fuzzer_mutate(data, size, max_size)
    }
});

/// Repeats a block of a nonempty input until the result has about `size` bytes.
///
/// Only large inputs can exceed the fixed part of a budget through repetition or nesting. libFuzzer
/// rarely generates them, because more repetitions add no coverage.
fn inflate(input: &[u8], size: usize, mut random: usize) -> Vec<u8> {
    let mut below = |bound: usize| {
        let choice = random % bound;
        random /= bound;
        choice
    };
    let (front, back) = input.split_at(below(input.len()));
    let block_bytes = if below(2) == 0 {
        1
    } else {
        1 + below(back.len().min(64))
    };
    let count = (size - input.len()).saturating_sub(4) / block_bytes;
    let mut inflated = front.to_vec();
    // The preceding byte may be a list length, so sometimes replace it with a matching varint.
    if below(2) == 0 && inflated.pop().is_some() {
        inflated.push(252);
        inflated.extend(u32::try_from(count + 1).unwrap().to_le_bytes());
    }
    inflated.extend(back[..block_bytes].repeat(count));
    inflated.extend(back);
    inflated
}
