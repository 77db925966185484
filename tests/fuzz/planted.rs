//! Verifies that the fuzzer finds a planted bug of each kind, including bugs that require specific
//! input bytes.

use crate::engine::{self, FailingInput, Limit};
use crate::judge::Budget;
use crate::targets::{Target, Verdict};

/// Maximum number of inputs to find a planted bug.
const INPUTS: u64 = 200_000;

const BUDGET: Budget = Budget {
    fixed_bytes: 4096,
    bytes_per_byte: 16,
    allocations_per_byte: 4,
};

fn planted(run: fn(&[u8]) -> Verdict) -> Target {
    Target {
        name: "planted",
        run,
        budget: BUDGET,
    }
}

/// Fuzzes `run`, starting from an unrelated input, and returns the failure.
fn find(run: fn(&[u8]) -> Verdict) -> Box<FailingInput> {
    let corpus = [b"\x01\x05hello\x00\x00".to_vec()];
    engine::run(&planted(run), &corpus, 1, Limit::Inputs(INPUTS)).expect_err("the planted bug is found")
}

#[test]
fn finds_and_minimizes_three_byte_panic() {
    let found = find(|input| {
        let [1, claimed, rest @ ..] = input else {
            return Verdict::Rejected;
        };
        // Trust the declared length, which is the most common decoder bug.
        if *claimed == 255 && rest.first() == Some(&b'h') {
            let _ = rest[usize::from(*claimed)];
        }
        Verdict::Accepted
    });
    assert_eq!(found.input, [1, 255, b'h']);
    assert!(
        found.failure.0.contains("index out of bounds"),
        "{}",
        found.failure.0
    );
}

#[test]
fn finds_allocation_from_untrusted_length() {
    let found = find(|input| {
        let Some((_, rest)) = input.split_first_chunk::<2>() else {
            return Verdict::Rejected;
        };
        let Some((length, _)) = rest.split_first_chunk::<4>() else {
            return Verdict::Rejected;
        };
        let length = usize::try_from(u32::from_le_bytes(*length)).unwrap();
        if length > 8 << 20 {
            return Verdict::Rejected;
        }
        std::hint::black_box(Vec::<u8>::with_capacity(length));
        Verdict::Accepted
    });
    assert_eq!(found.failure.kind(), "memory");
    assert_eq!(found.input.len(), 6);
}

#[test]
fn finds_quadratic_work() {
    let found = find(|input| {
        for _ in input {
            for byte in input {
                std::hint::black_box(Box::new(*byte));
            }
        }
        Verdict::Accepted
    });
    assert_eq!(found.failure.kind(), "steps");
}

#[test]
fn finds_lossy_round_trip() {
    let found = find(|input| {
        // Simulate a decoder that accepts a non-canonical form that its encoder never produces.
        let Some(text) = input
            .strip_prefix(b"\x01\x05")
            .and_then(|text| std::str::from_utf8(text).ok())
        else {
            return Verdict::Rejected;
        };
        let decoded = text.trim_end_matches('0');
        assert_eq!(decoded, text);
        Verdict::Accepted
    });
    assert_eq!(found.input, b"\x01\x050");
}

#[test]
fn correct_target_passes() {
    let corpus = [b"\x01\x05hello".to_vec()];
    let echo = planted(|input| Verdict::accepted_if(input.to_vec() == input));
    let report = engine::run(&echo, &corpus, 1, Limit::Inputs(10_000)).expect("the target has no bug");
    assert_eq!((report.inputs, report.accepted), (10_000, 10_000));
}
