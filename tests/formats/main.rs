//! Golden bytes for every type that is stored or sent (decision 0095).
//!
//! `tests/formats` has one line per struct, enum variant and format number. The file of a release
//! lists the formats that the release added, and its bytes never change. `unreleased.txt` lists the
//! remaining formats.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]
#![allow(clippy::too_many_lines, reason = "the lists of formats are long tables")]

mod roots;
mod sampler;
mod samples;
mod sources;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use self::sampler::Sampler;
use self::sources::Source;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats");
const UNRELEASED: &str = "unreleased.txt";

fn read_lines(path: &Path) -> BTreeSet<String> {
    fs::read_to_string(path)
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect()
}

fn released_lines() -> BTreeSet<String> {
    let paths = fs::read_dir(DIRECTORY)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .filter(|path| !path.ends_with(UNRELEASED))
        .flat_map(|path| read_lines(&path))
        .collect()
}

fn current_lines() -> BTreeSet<String> {
    let mut lines = roots::sample().lines();
    lines.extend(sources::read().iter().flat_map(Source::format_constants));
    lines
}

fn join(lines: &BTreeSet<String>) -> String {
    lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect()
}

#[test]
fn released_formats_are_unchanged() {
    let changed = &released_lines() - &current_lines();
    assert!(
        changed.is_empty(),
        "These released formats have changed. Restore them, and append an enum variant or add a format \
         number instead (decision 0094):\n{}",
        join(&changed)
    );
}

#[test]
fn unreleased_formats_are_recorded() {
    let unreleased = &current_lines() - &released_lines();
    if let Some(path) = std::env::var_os("ATOLL_WRITE_FORMATS") {
        fs::write(path, join(&unreleased)).unwrap();
        return;
    }
    let changed = &unreleased ^ &read_lines(&Path::new(DIRECTORY).join(UNRELEASED));
    assert!(
        changed.is_empty(),
        "These formats were added or removed. Check that only an unreleased feature level writes them, \
         then run this test with ATOLL_WRITE_FORMATS=tests/formats/{UNRELEASED}:\n{}",
        join(&changed)
    );
}

#[test]
fn every_encoded_type_is_sampled() {
    let sampler = roots::sample();
    let types: BTreeSet<_> = sources::read().iter().flat_map(Source::encoded_types).collect();
    let mut problems = BTreeSet::from_iter(sampler.errors.iter().cloned());
    for path in &types {
        if !sampler.has_visited(path) && !roots::TEXT_FORMATS.contains(&path.as_str()) {
            problems.insert(format!("{path} is not reachable from a listed type"));
        }
    }
    for path in roots::TEXT_FORMATS.iter().filter(|path| !types.contains(**path)) {
        problems.insert(format!("{path} does not exist"));
    }
    assert!(
        problems.is_empty(),
        "Update tests/formats/roots.rs:\n{}",
        join(&problems)
    );
}

#[test]
fn only_appending_a_variant_preserves_the_samples() {
    macro_rules! lines {
        ($($variants:tt)*) => {{
            #[derive(Serialize, Deserialize)]
            enum Nested { $($variants)* }
            #[derive(Serialize, Deserialize)]
            enum Outer { Empty, Full(Vec<Option<Nested>>) }
            let mut sampler = Sampler::default();
            sampler.add::<Outer>();
            assert!(sampler.errors.is_empty());
            sampler.lines()
        }};
    }
    let released = lines!(A, B, C { x: u32, y: u32 });
    assert!(released.is_subset(&lines!(A, B, C { x: u32, y: u32 }, D)));
    for changed in [
        lines!(B, A, C { x: u32, y: u32 }),
        lines!(A, B, D, C { x: u32, y: u32 }),
        lines!(A, B, C { y: u32, x: u32 }),
        lines!(A, B, C { x: u32, y: i32 }),
        lines!(
            A,
            B,
            C {
                x: u32,
                y: u32,
                z: bool
            }
        ),
        lines!(A, B),
    ] {
        assert!(!released.is_subset(&changed), "{changed:?}");
    }
}
