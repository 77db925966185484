//! Generates the corpus by encoding real values.
//!
//! `scripts/ci/fuzz --write-corpus` writes the files, and a test checks that they are current.
//! Otherwise, an encoding change would silently turn the corpus into rejected inputs.

mod binary;
mod messages;
mod peer_requests;
mod text;
mod values;
mod variants;

/// A corpus entry: target name, file name and contents.
pub(crate) type Seed = (&'static str, String, Vec<u8>);

/// Returns all reproducible seeds. Certificates are excluded because their keys are random.
pub(crate) fn all() -> Vec<Seed> {
    [
        messages::messages(),
        peer_requests::all(),
        binary::stored(),
        binary::snapshots(),
        binary::keys(),
        binary::logs(),
        text::all(),
        variants::all(),
    ]
    .concat()
}

/// Generates certificate seeds with fresh keys.
pub(crate) fn certificates() -> Vec<Seed> {
    binary::certificates()
}

/// Numbered inputs that must be accepted.
fn valid(target: &'static str, inputs: impl IntoIterator<Item = Vec<u8>>) -> Vec<Seed> {
    numbered(target, "valid", inputs)
}

/// Numbered inputs that must be rejected.
fn rejected(target: &'static str, inputs: impl IntoIterator<Item = Vec<u8>>) -> Vec<Seed> {
    numbered(target, "refused", inputs)
}

fn numbered(target: &'static str, kind: &str, inputs: impl IntoIterator<Item = Vec<u8>>) -> Vec<Seed> {
    let named = inputs.into_iter().enumerate();
    named
        .map(|(number, input)| (target, format!("{kind}-{number:02}"), input))
        .collect()
}
