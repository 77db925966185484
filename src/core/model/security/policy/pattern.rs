//! Policy patterns. `*` matches any text, `?` matches one character, and `${aws:username}` expands
//! to the requester's name.

use std::cell::Cell;
use std::iter;

/// The policy variable for the requester's name.
const USERNAME: &str = "${aws:username}";

/// The meaning of `*` and `?` in a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum PatternSyntax {
    /// Both characters match only themselves.
    #[default]
    Literal,
    Wildcards,
}

/// A string pattern with optional wildcard support.
#[derive(Debug, Clone)]
pub(super) struct Pattern<'t> {
    text: &'t str,
    syntax: PatternSyntax,
}

/// A list of patterns in one allocation, which is about as large as the list's JSON text.
#[derive(Debug, Default)]
pub(super) struct Patterns {
    /// Each pattern follows one character whose code point is the pattern's length in bytes.
    packed: Box<str>,
    syntax: PatternSyntax,
}

impl Patterns {
    /// Packs `texts`, each of which must be valid for [`Pattern::new`].
    pub(super) fn new(
        texts: impl IntoIterator<Item = String>,
        syntax: PatternSyntax,
    ) -> Result<Self, String> {
        let mut packed = String::new();
        for text in texts {
            Pattern::new(&text, syntax)?;
            let length = u32::try_from(text.len()).ok().and_then(char::from_u32);
            packed.push(length.ok_or_else(|| "a pattern is too long: shorten it".to_owned())?);
            packed.push_str(&text);
        }
        Ok(Self {
            packed: packed.as_str().into(),
            syntax,
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Pattern<'_>> {
        let syntax = self.syntax;
        let mut rest = self.packed.chars();
        iter::from_fn(move || {
            let length = rest.next()? as usize;
            let (text, suffix) = rest.as_str().split_at(length);
            rest = suffix.chars();
            Some(Pattern { text, syntax })
        })
    }
}

#[derive(Debug, Clone, Copy)]
enum Token {
    Literal(char),
    One,
    Any,
}

impl<'t> Pattern<'t> {
    /// Creates a pattern.
    ///
    /// # Errors
    /// Fails on an unknown variable, which could never match.
    pub(super) fn new(text: &'t str, syntax: PatternSyntax) -> Result<Self, String> {
        for rest in text.split("${").skip(1) {
            let variable = rest.split_once('}').map(|(variable, _)| variable);
            if !matches!(variable, Some("aws:username" | "*" | "?" | "$")) {
                return Err(format!(
                    "{text:?} contains an unknown variable: use {USERNAME}, or ${{$}} for a \
                     literal dollar sign"
                ));
            }
        }
        Ok(Self { text, syntax })
    }

    /// Returns whether the pattern matches exactly one string, regardless of the requester.
    pub(super) fn is_literal(&self) -> bool {
        let mut tokens = self.tokens(self.text);
        !self.text.contains(USERNAME) && tokens.all(|token| matches!(token, Token::Literal(_)))
    }

    /// Returns whether `text` matches. A pattern with the username variable never matches if
    /// `username` is `None`. Each character comparison decrements `steps`, and the match fails when
    /// no steps remain.
    pub(super) fn matches(
        &self,
        text: impl Iterator<Item = char> + Clone,
        username: Option<&str>,
        steps: &Cell<u32>,
    ) -> bool {
        if !self.text.contains(USERNAME) {
            return is_match(self.tokens(self.text), text, steps);
        }
        // A chosen key ID may contain wildcards, which must not match the names of other users.
        let escaped = username.map(|name| {
            name.replace('$', "${$}")
                .replace('*', "${*}")
                .replace('?', "${?}")
        });
        let expanded = escaped.map(|name| self.text.replace(USERNAME, &name));
        expanded.is_some_and(|expanded| is_match(self.tokens(&expanded), text, steps))
    }

    fn tokens<'a>(&self, mut rest: &'a str) -> impl Iterator<Item = Token> + Clone + use<'a, 't> {
        let syntax = self.syntax;
        iter::from_fn(move || {
            // An escape such as `${*}` is a literal character.
            let escaped = rest.strip_prefix("${").and_then(|rest| rest.split_once('}'));
            if let Some((character, suffix)) = escaped {
                rest = suffix;
                return character.chars().next().map(Token::Literal);
            }
            let mut characters = rest.chars();
            let first = characters.next()?;
            rest = characters.as_str();
            Some(match first {
                '*' if syntax == PatternSyntax::Wildcards => Token::Any,
                '?' if syntax == PatternSyntax::Wildcards => Token::One,
                _ => Token::Literal(first),
            })
        })
    }
}

/// Matches a wildcard pattern, backtracking only to the most recent `*`. If that fails,
/// backtracking to an earlier `*` cannot succeed either.
fn is_match(
    mut pattern: impl Iterator<Item = Token> + Clone,
    mut text: impl Iterator<Item = char> + Clone,
    steps: &Cell<u32>,
) -> bool {
    // The pattern after the most recent `*`, and the text that the `*` has not consumed.
    let mut backtrack = None;
    while let Some(remaining_steps) = steps.get().checked_sub(1) {
        steps.set(remaining_steps);
        let remaining = text.clone();
        match (pattern.next(), text.next()) {
            (Some(Token::Any), _) => {
                backtrack = Some((pattern.clone(), remaining.clone()));
                text = remaining;
                continue;
            }
            (Some(Token::One), Some(_)) => continue,
            (Some(Token::Literal(expected)), Some(found)) if expected == found => continue,
            (None, None) => return true,
            // The text is exhausted, so extending the `*` cannot help.
            (Some(_), None) => return false,
            _ => {}
        }
        let Some((suffix, remaining)) = &mut backtrack else {
            return false;
        };
        if remaining.next().is_none() {
            return false;
        }
        pattern = suffix.clone();
        text = remaining.clone();
    }
    false
}

/// Converts characters to lowercase.
pub(super) fn lower_case(text: impl Iterator<Item = char> + Clone) -> impl Iterator<Item = char> + Clone {
    text.flat_map(char::to_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::limits;

    fn matches(pattern: &str, text: &str) -> bool {
        let pattern = Pattern::new(pattern, PatternSyntax::Wildcards).unwrap();
        pattern.matches(text.chars(), Some("ada"), &Cell::new(limits::POLICY_STEPS_MAX))
    }

    #[test]
    fn packed_list_returns_its_patterns() {
        let longest = "é".repeat(limits::POLICY_BYTES_MAX);
        let texts = ["", "\0", longest.as_str(), "a*", ""];
        let patterns = Patterns::new(texts.map(str::to_owned), PatternSyntax::Wildcards).unwrap();
        assert!(patterns.iter().map(|pattern| pattern.text).eq(texts));
    }

    #[test]
    fn matches_wildcards_variables_and_escapes() {
        for (pattern, text, expected) in [
            ("", "", true),
            ("", "a", false),
            ("a", "", false),
            ("*", "", true),
            ("**", "ab", true),
            ("a*", "a", true),
            ("*b", "abab", true),
            ("*ab*ab", "ab", false),
            ("a*b*c", "a-b-b-c", true),
            ("a*bc", "abcbd", false),
            ("a?c", "a/c", true),
            ("a?c", "ac", false),
            ("a?c", "aéc", true),
            ("*?", "", false),
            ("a/*", "a/../b", true),
            ("a/*", "A/b", false),
            ("home/${aws:username}/*", "home/ada/x", true),
            ("home/${aws:username}/*", "home/bob/x", false),
            ("${*}${?}${$}", "*?$", true),
            ("${*}", "a", false),
            ("$a", "$a", true),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn star_is_literal_when_wildcards_are_disabled() {
        let pattern = Pattern::new("a*?", PatternSyntax::Literal).unwrap();
        let matches = |text: &str| pattern.matches(text.chars(), None, &Cell::new(100));
        assert!(matches("a*?") && !matches("abc") && pattern.is_literal());
    }

    #[test]
    fn pattern_without_wildcards_or_variables_is_literal() {
        for (text, expected) in [
            ("ada", true),
            ("a${*}", true),
            ("a*", false),
            ("a?", false),
            ("${aws:username}", false),
        ] {
            let pattern = Pattern::new(text, PatternSyntax::Wildcards).unwrap();
            assert_eq!(pattern.is_literal(), expected, "{text}");
        }
    }

    #[test]
    fn rejects_unknown_variables_and_requires_username_to_match() {
        for bad in ["${aws:userid}", "${", "a${aws:username", "${aws:username, 'x'}"] {
            assert!(Pattern::new(bad, PatternSyntax::Wildcards).is_err(), "{bad}");
        }
        let pattern = Pattern::new("home/${aws:username}*", PatternSyntax::Wildcards).unwrap();
        assert!(!pattern.matches("home/".chars(), None, &Cell::new(100)));
    }

    #[test]
    fn pathological_pattern_terminates_quickly() {
        let pattern = format!("*{}b", "a".repeat(2000));
        assert!(!matches(&pattern, &"a".repeat(4096)));
        let pattern = "*a?a".repeat(1000);
        assert!(!matches(&format!("{pattern}b"), &"a".repeat(4096)));
    }
}
