//! Parses search conditions such as `tag.env=prod meta.owner="Ann Lee" size>=1MiB`.

use std::time::UNIX_EPOCH;

use atoll_core::config::units::parse_size;
use atoll_core::model::limits;
use atoll_core::model::objects::{Attribute, Comparison, SearchCondition};

use crate::problem::Problem;

/// The operators, each listed before any operator that is its prefix.
const OPERATORS: [(&str, Comparison); 6] = [
    ("^=", Comparison::StartsWith),
    ("<=", Comparison::AtMost),
    (">=", Comparison::AtLeast),
    ("=", Comparison::Equal),
    ("<", Comparison::Less),
    (">", Comparison::Greater),
];
/// Characters that end an unquoted name. Includes `!` and `~`, so that unsupported operators such
/// as `!=` are rejected instead of becoming part of the name.
const OPERATOR_CHARACTERS: [char; 6] = ['=', '<', '>', '^', '!', '~'];

/// Parses conditions that are separated by whitespace.
///
/// # Errors
/// 400 if a condition is malformed or there are too many conditions.
pub(super) fn parse(text: &str) -> Result<Vec<SearchCondition>, Problem> {
    let mut conditions = Vec::new();
    let mut rest = text.trim_start();
    while let Some(start) = rest.split_whitespace().next() {
        if conditions.len() == limits::SEARCH_CONDITIONS_MAX {
            let max = limits::SEARCH_CONDITIONS_MAX;
            return Err(Problem::invalid(format!(
                "the search has too many conditions: use at most {max}"
            )));
        }
        let invalid =
            |advice: &str| Problem::invalid(format!("invalid search condition at {start:?}: {advice}"));
        conditions.push(condition(&mut rest).map_err(invalid)?);
        rest = rest.trim_start();
    }
    Ok(conditions)
}

/// Consumes one condition. An error holds advice for the user.
fn condition(rest: &mut &str) -> Result<SearchCondition, &'static str> {
    let name = word(rest, &OPERATOR_CHARACTERS)?;
    let attribute = match (name.as_str(), name.split_once('.')) {
        (_, Some(("tag", name))) => Attribute::Tag(name.to_owned()),
        (_, Some(("meta", name))) => Attribute::Metadata(name.to_ascii_lowercase()),
        ("type", _) => Attribute::ContentType,
        ("size", _) => Attribute::Size,
        ("modified", _) => Attribute::Modified,
        _ => {
            return Err(
                "start with tag.NAME, meta.NAME, type, size or modified, and quote values that have spaces",
            );
        }
    };
    let operator = OPERATORS
        .into_iter()
        .find(|(symbol, _)| rest.starts_with(*symbol));
    let (symbol, comparison) = operator.ok_or("follow the name directly with =, ^=, <, <=, > or >=")?;
    *rest = &rest[symbol.len()..];
    if rest.starts_with(['=', '<', '>']) {
        return Err("use one of =, ^=, <, <=, > and >=, and quote a value that starts with an operator");
    }
    let value = word(rest, &[])?;
    let operand = match attribute {
        Attribute::Tag(_) | Attribute::Metadata(_) => value.into_bytes(),
        Attribute::ContentType => value.to_ascii_lowercase().into_bytes(),
        _ if comparison == Comparison::StartsWith => {
            return Err("compare sizes and times with =, <, <=, > or >=");
        }
        Attribute::Size => {
            let advice = "use a whole number, optionally followed by KiB, MiB, GiB or TiB";
            parse_size(&value).map_err(|_| advice)?.to_be_bytes().to_vec()
        }
        Attribute::Modified => {
            let advice = "use a date or a UTC time in whole seconds, such as 2027-01-31T12:00:00Z";
            epoch_seconds(&value).ok_or(advice)?.to_be_bytes().to_vec()
        }
    };
    Ok(SearchCondition {
        attribute,
        comparison,
        operand,
    })
}

/// Consumes text up to unquoted whitespace or an unquoted character in `stops`. Between double
/// quotes, a backslash escapes the next character.
fn word(rest: &mut &str, stops: &[char]) -> Result<String, &'static str> {
    let mut text = String::new();
    let mut is_quoted = false;
    let mut characters = rest.chars();
    loop {
        *rest = characters.as_str();
        match characters.next() {
            Some('"') => is_quoted = !is_quoted,
            Some('\\') if is_quoted => text.extend(characters.next()),
            Some(next) if is_quoted || !(next.is_whitespace() || stops.contains(&next)) => text.push(next),
            _ if is_quoted => return Err("add the closing quote"),
            _ => return Ok(text),
        }
    }
}

fn epoch_seconds(text: &str) -> Option<u64> {
    let midnight = if text.contains('T') { "" } else { "T00:00:00Z" };
    let time = humantime::parse_rfc3339(&format!("{text}{midnight}")).ok()?;
    let elapsed = time.duration_since(UNIX_EPOCH).ok()?;
    (elapsed.subsec_nanos() == 0).then_some(elapsed.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_values_are_unquoted_and_normalized() {
        let text =
            r#" tag."a =b"^="é \"x\\" meta.Owner=A=b  type<Image/ size>=1KiB modified<=1970-01-02 tag.c> "#;
        let expected = [
            (
                Attribute::Tag("a =b".into()),
                Comparison::StartsWith,
                Vec::from("é \"x\\"),
            ),
            (
                Attribute::Metadata("owner".into()),
                Comparison::Equal,
                Vec::from("A=b"),
            ),
            (Attribute::ContentType, Comparison::Less, Vec::from("image/")),
            (
                Attribute::Size,
                Comparison::AtLeast,
                1024_u64.to_be_bytes().to_vec(),
            ),
            (
                Attribute::Modified,
                Comparison::AtMost,
                86_400_u64.to_be_bytes().to_vec(),
            ),
            (Attribute::Tag("c".into()), Comparison::Greater, Vec::new()),
        ];
        let expected = expected.map(|(attribute, comparison, operand)| SearchCondition {
            attribute,
            comparison,
            operand,
        });
        assert_eq!(parse(text).unwrap(), expected);
    }

    #[test]
    fn malformed_conditions_are_rejected() {
        let cases = "env=prod|tag.a|tag.a = b|tag.a!=b|tag.a==b|tag.a=\"b|tag.a=\"\\|size^=1|size>-1|\
                     size<99999999TiB|modified>today|modified<2027-02-30|modified<2027-01-01T00:00:00.5Z";
        for text in cases.split('|') {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(parse(&"size>1 ".repeat(limits::SEARCH_CONDITIONS_MAX + 1)).is_err());
    }
}
