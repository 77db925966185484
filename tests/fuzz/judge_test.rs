//! Verifies that the judge detects a planted bug of each kind.

use std::hint::black_box;

use crate::judge::{Budget, judge};
use crate::targets::{Target, Verdict};

/// A target whose input names the bug to trigger.
const PLANTED: Target = Target {
    name: "planted",
    run: |input| {
        match input {
            b"out of bounds" => _ = black_box(input[usize::from(input[0])]),
            b"caught panic" => drop(std::panic::catch_unwind(|| panic!("in an actor"))),
            b"lossy round trip " => assert_eq!(input.trim_ascii(), input),
            b"large allocation" => drop(black_box(Vec::<u8>::with_capacity(1 << 20))),
            b"many allocations" => (0..10_000).for_each(|number| drop(black_box(Box::new(number)))),
            _ => {}
        }
        Verdict::Accepted
    },
    budget: Budget {
        fixed_bytes: 4096,
        bytes_per_byte: 16,
        allocations_per_byte: 4,
    },
};

#[test]
fn detects_planted_bugs() {
    for (input, expected) in [
        ("out of bounds", "panic: index out of bounds"),
        ("caught panic", "panic: in an actor"),
        ("lossy round trip ", "panic: assertion"),
        ("large allocation", "memory:"),
        ("many allocations", "steps:"),
    ] {
        let failure = judge(&PLANTED, input.as_bytes()).expect_err(input);
        assert!(failure.0.starts_with(expected), "{input}: {failure:?}");
    }
    assert_eq!(judge(&PLANTED, b"no bug"), Ok(Verdict::Accepted));
}
