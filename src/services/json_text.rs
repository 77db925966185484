//! Embeds stored JSON text in a response or an event without changing it.

use std::borrow::Cow;

use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

/// The text of one valid JSON value, which `serde_json` serializes verbatim.
///
/// [`RawValue`] rejects an object whose first key is its own marker, but version 1.0.0 has stored
/// such values. This type serializes with the same marker, and accepts all valid JSON. The marker is
/// private to `serde_json`, so the tests of maps would detect a change.
#[derive(Debug, Serialize)]
#[serde(rename = "$serde_json::private::RawValue")]
pub struct JsonText<'a> {
    #[serde(rename = "$serde_json::private::RawValue")]
    text: Cow<'a, str>,
}

impl<'a> JsonText<'a> {
    /// The JSON value `null`.
    pub const NULL: Self = Self {
        text: Cow::Borrowed("null"),
    };

    /// Wraps `json`, or returns `None` if it is not valid JSON.
    pub fn new(json: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(json).ok()?;
        serde_json::from_str::<IgnoredAny>(text).ok()?;
        Some(Self {
            text: Cow::Borrowed(text.trim_ascii()),
        })
    }

    /// Copies the text if it is borrowed.
    pub fn into_owned(self) -> JsonText<'static> {
        JsonText {
            text: Cow::Owned(self.text.into_owned()),
        }
    }

    /// Replaces line breaks, which can only be white space in JSON text, with spaces.
    pub(crate) fn into_single_line(self) -> JsonText<'static> {
        JsonText {
            text: Cow::Owned(self.text.replace(['\n', '\r'], " ")),
        }
    }
}

impl From<Box<RawValue>> for JsonText<'_> {
    fn from(value: Box<RawValue>) -> Self {
        let text = Box::<str>::from(value);
        Self {
            text: Cow::Owned(text.into_string()),
        }
    }
}
