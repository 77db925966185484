//! Converts sizes and durations such as `"64MiB"` and `"30s"` to numbers before a file is parsed.
//!
//! The suffix of a field's name determines its unit, so new fields need no change here.

use std::ops::Range;
use std::time::Duration;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, FieldError};
use super::source::Source;
use super::units::{parse_duration, parse_size};

impl Source<'_> {
    /// Returns the text with numbers in place of sizes and durations. Line numbers do not change.
    pub(super) fn resolve_units(&self) -> Result<String, ConfigError> {
        let table = DeTable::parse(self.text).map_err(|error| self.syntax_error(&error))?;
        let mut numbers = Vec::new();
        for (key, value) in table.get_ref() {
            self.find_units(key.get_ref(), value, &mut numbers)?;
        }
        numbers.sort_by_key(|(span, _)| span.start);
        let mut text = self.text.to_owned();
        for (span, number) in numbers.into_iter().rev() {
            text.replace_range(span, &number.to_string());
        }
        Ok(text)
    }

    fn find_units(
        &self,
        field: &str,
        value: &Spanned<DeValue<'_>>,
        numbers: &mut Vec<(Range<usize>, u128)>,
    ) -> Result<(), ConfigError> {
        match value.get_ref() {
            // The names of claims come from the identity provider.
            DeValue::Table(table) if field != "oidc.rule.claims" => {
                for (key, value) in table {
                    self.find_units(&format!("{field}.{}", key.get_ref()), value, numbers)?;
                }
            }
            DeValue::Array(elements) => {
                for element in elements {
                    self.find_units(field, element, numbers)?;
                }
            }
            DeValue::String(text) => {
                let invalid = |reason| self.field_error(field, value.span(), FieldError::Schema(reason));
                let number = convert(field, text).map_err(invalid)?;
                numbers.extend(number.map(|number| (value.span(), number)));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Converts `text` to the unit of `field`. Returns `None` if the field has no unit.
fn convert(field: &str, text: &str) -> Result<Option<u128>, String> {
    let suffix = field.rsplit('_').next().unwrap_or_default();
    let unit = match suffix {
        "bytes" => {
            let size = parse_size(text).map_err(|error| format!("{text:?} is invalid: {error}"))?;
            return Ok(Some(u128::from(size)));
        }
        "ms" => Duration::from_millis(1),
        "seconds" => Duration::from_secs(1),
        "days" => Duration::from_secs(24 * 60 * 60),
        _ => return Ok(None),
    };
    let duration = parse_duration(text).map_err(|error| format!("{text:?} is invalid: {error}"))?;
    if !duration.as_nanos().is_multiple_of(unit.as_nanos()) {
        return Err(format!(
            "{text:?} is not a whole number of {suffix}: round the value"
        ));
    }
    Ok(Some(duration.as_nanos() / unit.as_nanos()))
}
