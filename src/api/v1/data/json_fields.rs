//! Parses JSON objects while preserving the raw text of each value, so that values are stored
//! verbatim.
//!
//! A map is returned as one document, so a single value that a client cannot parse would make every
//! field unreadable. Values must therefore conform to RFC 7493 (I-JSON) and stay within the nesting
//! depth that most parsers support.

use std::collections::HashSet;
use std::fmt;

use atoll_core::model::limits;
use bytes::Bytes;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::problem::Problem;

/// The fields of a JSON object in input order. Duplicate names are rejected.
#[derive(Debug, Default)]
pub(crate) struct JsonFields<'a>(Vec<(String, &'a RawValue)>);

impl<'a> JsonFields<'a> {
    pub(crate) fn fields(&self) -> &[(String, &'a RawValue)] {
        &self.0
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for JsonFields<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FieldsVisitor)
    }
}

struct FieldsVisitor;

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = JsonFields<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of fields and their values")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut seen = HashSet::new();
        let mut fields = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            // A duplicate is ambiguous, and accepting it would silently drop one of the values.
            if !seen.insert(name.clone()) {
                return Err(A::Error::custom(format_args!(
                    "the field {name:?} is given twice"
                )));
            }
            fields.push((name, value));
        }
        Ok(JsonFields(fields))
    }
}

/// Validates the JSON value of a map field and returns its raw text. `value` must borrow from
/// `body`.
///
/// # Errors
/// Returns 413 if the value is too large, or 400 with a line and column if it is not interoperable
/// JSON (RFC 7493) or is nested too deeply.
pub(crate) fn value_text(body: &Bytes, field: &str, value: &RawValue) -> Result<Bytes, Problem> {
    let text = body.slice_ref(value.get().as_bytes());
    // The limit is inclusive.
    if text.len() > limits::VALUE_BYTES_MAX {
        let subject = format!("the value of field {field:?}");
        return Err(Problem::too_large(&subject, limits::VALUE_BYTES_MAX));
    }
    let levels = DepthLimit(limits::JSON_DEPTH_MAX);
    let read = levels.deserialize(&mut serde_json::Deserializer::from_slice(&text));
    read.map_err(|error| {
        // serde reports a position within the value. Convert it to a position within the body.
        let before = &body[..text.as_ptr() as usize - body.as_ptr() as usize];
        let line = error.line() + before.iter().filter(|byte| **byte == b'\n').count();
        let indent = before.rsplit(|byte| *byte == b'\n').next().map_or(0, <[u8]>::len);
        let column = error.column() + if error.line() == 1 { indent } else { 0 };
        let message = error.to_string();
        let message = message.split(" at line ").next().unwrap_or_default();
        let detail = format!(
            "the value of field {field:?} is not interoperable JSON: {message} at line {line} \
             column {column}"
        );
        let problem = Problem::invalid(detail);
        problem.with("line", line.into()).with("column", column.into())
    })?;
    Ok(text)
}

/// A serde visitor that validates and discards a JSON value. The field is the number of further
/// nesting levels allowed.
#[derive(Clone, Copy)]
struct DepthLimit(usize);

impl DepthLimit {
    fn descend<E: serde::de::Error>(self) -> Result<Self, E> {
        let remaining = self.0.checked_sub(1).map(Self);
        remaining.ok_or_else(|| {
            E::custom(format_args!(
                "more than {} nested arrays and objects",
                limits::JSON_DEPTH_MAX
            ))
        })
    }
}

impl<'de> DeserializeSeed<'de> for DepthLimit {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for DepthLimit {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let nested = self.descend()?;
        while items.next_element_seed(nested)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let nested = self.descend()?;
        let mut seen = HashSet::new();
        while let Some(name) = members.next_key::<String>()? {
            if let Some(name) = seen.replace(name) {
                return Err(A::Error::custom(format_args!("the name {name:?} is given twice")));
            }
            members.next_value_seed(nested)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate(body: &'static str) -> Result<Bytes, Problem> {
        let parsed: JsonFields<'_> = serde_json::from_str(body).unwrap();
        let (name, value) = &parsed.fields()[0];
        value_text(&Bytes::from_static(body.as_bytes()), name, value)
    }

    #[test]
    fn values_are_preserved_verbatim() {
        let parsed: JsonFields<'_> =
            serde_json::from_str(r#"{"a": {"z": 1.0,  "b":1e40} , "\u0062":"\u00e9"}"#).unwrap();
        let texts: Vec<_> = parsed
            .fields()
            .iter()
            .map(|(name, value)| (name.as_str(), value.get()))
            .collect();
        assert_eq!(texts, [("a", r#"{"z": 1.0,  "b":1e40}"#), ("b", r#""\u00e9""#)]);
    }

    #[test]
    fn duplicate_field_is_rejected() {
        let error = serde_json::from_str::<JsonFields<'_>>(r#"{"a":1,"\u0061":2}"#).unwrap_err();
        assert!(error.to_string().contains("\"a\" is given twice"), "{error}");
    }

    #[test]
    fn non_interoperable_json_is_rejected_with_position() {
        for (body, expected) in [
            ("{\"f\": \"\\ud83d\"}", "\"f\" is not interoperable JSON: "),
            ("{\"f\": \"\\ud83d x\"}", " at line 1 column 1"),
            ("{\"f\": \"\\ude00\"}", "lone"),
            ("{\"f\": {\"\\ud83d\": 1}}", "line 1"),
            (
                "{\"f\":\n [1,\n  1e400]}",
                "number out of range at line 3 column ",
            ),
            (
                "{\"f\": {\"a\": 1, \"\\u0061\": 2}}",
                "the name \"a\" is given twice",
            ),
        ] {
            let problem = validate(body).unwrap_err();
            assert!(
                problem.detail().contains(expected),
                "{body}: {}",
                problem.detail()
            );
        }
        for body in [
            "{\"f\": \"\\ud83d\\ude00\"}",
            "{\"f\": [-0.0, 1e-400, 123456789012345678901234567890, null, true, \"\\u0000\"]}",
            "{\"f\": {\"a\": {\"a\": 1}, \"b\": {\"a\": 1}}}",
        ] {
            validate(body).unwrap();
        }
    }

    #[test]
    fn nesting_depth_is_limited() {
        let nested = |levels: usize, open: &str, close: &str| {
            let text = format!("{}0{}", open.repeat(levels), close.repeat(levels));
            let body = Bytes::from(text);
            let value = serde_json::from_slice(&body).unwrap();
            value_text(&body, "f", value).map_err(|problem| problem.detail().to_owned())
        };
        for (open, close) in [("[", "]"), ("{\"a\":", "}")] {
            nested(limits::JSON_DEPTH_MAX, open, close).unwrap();
            for levels in [limits::JSON_DEPTH_MAX + 1, 100_000] {
                let error = nested(levels, open, close).unwrap_err();
                assert!(error.contains("more than 100 nested arrays"), "{error}");
            }
        }
    }
}
