//! Replays the fuzz corpus and checks that it matches the current encodings.
//!
//! A target must terminate without panicking, use memory and steps in proportion to its input, and
//! uphold the properties in its doc comment. `scripts/ci/fuzz` searches for new failures by running
//! the same targets in `fuzzer.rs`. See docs/internals/testing.md for how to investigate a failure.
#![allow(
    clippy::unwrap_used,
    reason = "test helpers may panic, like the tests that call them"
)]
#![allow(clippy::too_many_lines, reason = "a test reads best as one scenario")]

mod corpus;
mod entry_points;
mod judge;
mod judge_test;
mod seeds;
mod targets;

use std::collections::BTreeSet;

use crate::targets::Verdict;

/// Maximum size of the checked-in corpus, about a thousand typical inputs.
const CORPUS_BYTES_MAX: usize = 200_000;

#[test]
fn corpus_verdicts_match_file_names() {
    let mut failures = Vec::new();
    let mut total_bytes = 0;
    for target in targets::ALL {
        let entries = corpus::for_target(target);
        let accepted = entries.iter().filter(|entry| entry.name.starts_with("valid-"));
        assert!(
            accepted.count() > 0,
            "{} has no valid input in its corpus",
            target.name
        );
        for entry in entries {
            total_bytes += entry.bytes.len();
            let expected = match entry.name.split('-').next() {
                Some("valid") => Some(Verdict::Accepted),
                Some("refused") => Some(Verdict::Rejected),
                Some("crash") => None,
                _ => panic!(
                    "{}/{}: the file name must match valid-*, refused-* or crash-*",
                    target.name, entry.name
                ),
            };
            match judge::judge(target, &entry.bytes) {
                Ok(verdict) if expected.is_none_or(|expected| expected == verdict) => {}
                other => failures.push(format!("{}/{}: {other:?}", target.name, entry.name)),
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(
        total_bytes <= CORPUS_BYTES_MAX,
        "the corpus has {total_bytes} bytes: remove the largest inputs"
    );
}

#[test]
fn every_corpus_directory_has_a_target() {
    let names: BTreeSet<_> = targets::ALL.iter().map(|target| target.name).collect();
    assert_eq!(names.len(), targets::ALL.len(), "duplicate target name");
    for dir in std::fs::read_dir(corpus::root()).unwrap() {
        let name = dir.unwrap().file_name().into_string().unwrap();
        assert!(
            names.contains(name.as_str()),
            "corpus directory {name} has no target"
        );
    }
}

#[test]
fn corpus_matches_current_encoding() {
    for (target, name, bytes) in seeds::all() {
        let stored = std::fs::read(corpus::root().join(target).join(&name)).unwrap_or_default();
        assert!(
            stored == bytes,
            "{target}/{name} differs: run scripts/ci/fuzz --write-corpus if the change is intended"
        );
    }
}

#[test]
#[ignore = "writes the corpus: scripts/ci/fuzz --write-corpus"]
fn write_corpus() {
    for (target, name, bytes) in seeds::all() {
        corpus::write(target, &name, &bytes);
    }
    // Keeps existing certificates, because each run generates new keys.
    for (target, name, bytes) in seeds::certificates() {
        if !corpus::root().join(target).join(&name).exists() {
            corpus::write(target, &name, &bytes);
        }
    }
}
