//! The built-in handlers. Numbers are never converted to floating point, so they keep every digit.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use atoll_core::inject_bug;
use atoll_core::model::limits;
use atoll_core::model::records::MergeFailure::InvalidInput;
use atoll_core::model::records::{BuiltIn, MergeError};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

type Object<'a> = BTreeMap<String, &'a RawValue>;

pub(super) fn merge(handler: &BuiltIn, values: &[Bytes]) -> Result<Vec<u8>, MergeError> {
    match handler {
        BuiltIn::JsonMerge => {
            let mut merged = Vec::new();
            let objects: Vec<&[u8]> = values.iter().map(|value| &value[..]).collect();
            merge_objects(&objects, 1, &mut merged)?;
            Ok(merged)
        }
        BuiltIn::Max => best_value(values, None, Ordering::is_ge),
        BuiltIn::Min => best_value(values, None, Ordering::is_le),
        BuiltIn::MaxField(field) => best_value(values, Some(field), Ordering::is_ge),
    }
}

/// Parses JSON. The error omits the parser's message, which can quote the entire value.
fn parse<'a, T: Deserialize<'a>>(json: &'a [u8], expected: &str) -> Result<T, MergeError> {
    serde_json::from_slice(json)
        .map_err(|_| InvalidInput.because(format!("a sibling is not a valid JSON {expected}")))
}

/// Writes the union of the objects' fields, sorted by name. The newest value of a field wins,
/// except that consecutive objects are merged recursively.
fn merge_objects(objects: &[&[u8]], depth: usize, merged: &mut Vec<u8>) -> Result<(), MergeError> {
    if depth > limits::MERGE_JSON_DEPTH_MAX {
        return Err(InvalidInput.because(format!(
            "the siblings differ more than {} levels deep",
            limits::MERGE_JSON_DEPTH_MAX
        )));
    }
    let mut fields: BTreeMap<String, Vec<&[u8]>> = BTreeMap::new();
    for object in objects {
        inject_bug!(MergeDropsOlderFields, fields.clear());
        for (name, value) in parse::<Object<'_>>(object, "object")? {
            let candidates = fields.entry(name).or_default();
            let value = value.get().as_bytes();
            candidates.retain(|older| older.starts_with(b"{") && value.starts_with(b"{"));
            if candidates.last() != Some(&value) {
                candidates.push(value);
            }
        }
    }
    merged.push(b'{');
    for (index, (name, candidates)) in fields.into_iter().enumerate() {
        merged.extend((index > 0).then_some(b','));
        serde_json::to_writer(&mut *merged, &name).expect("a string always encodes");
        merged.push(b':');
        match candidates[..] {
            [only] => merged.extend_from_slice(only),
            _ => merge_objects(&candidates, depth + 1, merged)?,
        }
    }
    merged.push(b'}');
    Ok(())
}

/// Returns one of the values unchanged. A newer value replaces the best value so far if `wins`
/// accepts their ordering.
fn best_value(
    values: &[Bytes],
    field: Option<&str>,
    wins: fn(Ordering) -> bool,
) -> Result<Vec<u8>, MergeError> {
    let mut best: Option<(Rank, &Bytes)> = None;
    for value in values {
        let compared: &RawValue = match field {
            None => parse(value, "number or string")?,
            Some(field) => parse::<Object<'_>>(value, "object")?
                .remove(field)
                .ok_or_else(|| InvalidInput.because(format!("a sibling has no field {field:?}")))?,
        };
        let rank = Rank::new(compared.get())
            .filter(|rank| {
                best.as_ref()
                    .is_none_or(|(best, _)| best.is_text() == rank.is_text())
            })
            .ok_or_else(|| InvalidInput.because("the compared values must be all numbers or all strings"))?;
        if best.as_ref().is_none_or(|(best, _)| wins(rank.cmp(best))) {
            best = Some((rank, value));
        }
    }
    Ok(best.map(|(_, value)| value.to_vec()).unwrap_or_default())
}

/// The sort key of a JSON number or string. A magnitude consists of the position of the decimal
/// point and the significant digits.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Negative(Reverse<(i64, String)>),
    Zero,
    Positive((i64, String)),
    Text(String),
}

impl Rank {
    /// Returns the sort key of valid JSON, or `None` if the value cannot be compared.
    fn new(json: &str) -> Option<Self> {
        let unsigned = json.trim_start_matches('-');
        if !unsigned.starts_with(|first: char| first.is_ascii_digit()) {
            return serde_json::from_str(json).ok().map(Self::Text);
        }
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = format!("{whole}{fraction}");
        let digits = digits.trim_start_matches('0');
        let point = exponent
            .parse::<i64>()
            .ok()?
            .checked_add(digits.len() as i64 - fraction.len() as i64)?;
        let magnitude = (point, digits.trim_end_matches('0').to_owned());
        Some(if digits.is_empty() {
            Self::Zero
        } else if json.starts_with('-') {
            Self::Negative(Reverse(magnitude))
        } else {
            Self::Positive(magnitude)
        })
    }

    fn is_text(&self) -> bool {
        matches!(self, Self::Text(_))
    }
}
