//! Session tokens, tracked per key so that a lost region blocks as few requests as possible
//! (decision 0079). Performs no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// Number of keys in each of a region's two generations. Covers much more than the replication lag
/// at typical request rates, in a few megabytes.
const GENERATION_KEYS_MAX: usize = 4096;

/// The data that a request depends on.
#[derive(Debug, Clone)]
pub(crate) enum Scope {
    /// Groups of records. A group shares a namespace and a hash tag, and therefore a partition.
    Groups(Vec<String>),
    Listing,
    /// Objects, which the client never writes. Only imported tokens apply.
    Search,
    /// No records.
    None,
}

impl Scope {
    pub(crate) fn of_key(namespace: &str, key: &str) -> Self {
        Self::of_keys(namespace, [key])
    }

    pub(crate) fn of_keys<'a>(namespace: &str, keys: impl IntoIterator<Item = &'a str>) -> Self {
        let group = |key: &str| {
            let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
            let group = tag
                .map(|(tag, _)| tag)
                .filter(|tag| !tag.is_empty())
                .unwrap_or(key);
            format!("{namespace}/{group}")
        };
        Self::Groups(keys.into_iter().map(group).collect())
    }
}

/// For each region, the highest observed timestamp and a token that contains it.
#[derive(Debug, Default)]
struct Frontier(BTreeMap<Vec<u8>, (u64, Arc<str>)>);

impl Frontier {
    fn add(&mut self, token: &Arc<str>) {
        // Tokens in an unknown format cannot be compared, so the most recent token is kept.
        for (region, timestamp) in timestamps(token).unwrap_or_else(|| vec![(b"?".to_vec(), 0)]) {
            if self
                .0
                .get(&region)
                .is_none_or(|(highest, _)| timestamp >= *highest)
            {
                self.0.insert(region, (timestamp, Arc::clone(token)));
            }
        }
    }

    fn tokens(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.values().map(|(_, token)| token)
    }
}

/// Decodes the timestamp of each region. The epoch of the region list has the empty name.
fn timestamps(token: &str) -> Option<Vec<(Vec<u8>, u64)>> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    // Skips the version, the cluster tag and the checksum.
    let [2, _, _, _, _, content @ .., _, _, _, _] = bytes.as_slice() else {
        return None;
    };
    let (epoch, mut entries) = content.split_first_chunk()?;
    let mut found = vec![(Vec::new(), u32::from_be_bytes(*epoch).into())];
    while !entries.is_empty() {
        let (region, rest) = entries.split_at(entries.iter().position(|byte| *byte == 0)?);
        let (timestamp, rest) = rest[1..].split_first_chunk()?;
        found.push((region.to_vec(), u64::from_be_bytes(*timestamp)));
        entries = rest;
    }
    Some(found)
}

/// The tokens that one region has issued.
#[derive(Debug, Default)]
struct Issued {
    all: Frontier,
    current: HashMap<String, Frontier>,
    previous: HashMap<String, Frontier>,
    /// Covers the groups that are no longer tracked individually.
    evicted: Frontier,
}

#[derive(Debug, Default)]
pub(crate) struct Session {
    imported: Frontier,
    by_issuer: BTreeMap<String, Issued>,
}

impl Session {
    pub(crate) fn import(tokens: &str) -> Self {
        let mut session = Self::default();
        for token in tokens.split(',').map(str::trim).filter(|token| !token.is_empty()) {
            session.imported.add(&token.into());
        }
        session
    }

    pub(crate) fn observe(&mut self, scope: &Scope, issuer: String, token: &str) {
        let issued = self.by_issuer.entry(issuer).or_default();
        let token = token.into();
        issued.all.add(&token);
        let Scope::Groups(groups) = scope else { return };
        for group in groups {
            issued.current.entry(group.clone()).or_default().add(&token);
        }
        if issued.current.len() >= GENERATION_KEYS_MAX {
            for token in issued.previous.values().flat_map(Frontier::tokens) {
                issued.evicted.add(token);
            }
            issued.previous = std::mem::take(&mut issued.current);
        }
    }

    /// Returns the `Atoll-Session` header for a request to `region`, which may be empty.
    pub(crate) fn header(&self, scope: &Scope, region: &str) -> String {
        let mut frontiers = vec![&self.imported];
        for (issuer, issued) in &self.by_issuer {
            // A region has all the data that it has served.
            let is_remote = issuer != region;
            match scope {
                Scope::Groups(groups) => {
                    for group in groups {
                        frontiers.extend(issued.current.get(group));
                        frontiers.extend(issued.previous.get(group));
                    }
                    frontiers.extend(is_remote.then_some(&issued.evicted));
                }
                Scope::Listing => frontiers.extend(is_remote.then_some(&issued.all)),
                Scope::Search | Scope::None => {}
            }
        }
        let mut merged = Frontier::default();
        frontiers
            .into_iter()
            .flat_map(Frontier::tokens)
            .for_each(|token| merged.add(token));
        let tokens: BTreeSet<&str> = merged.tokens().map(AsRef::as_ref).collect();
        Vec::from_iter(tokens).join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(timestamp: u64) -> String {
        URL_SAFE_NO_PAD.encode(
            [
                b"\x02TAG!\0\0\0\0us\0".as_slice(),
                &timestamp.to_be_bytes(),
                b"SUM!",
            ]
            .concat(),
        )
    }

    fn key(key: &str) -> Scope {
        Scope::of_key("shop", key)
    }

    #[test]
    fn late_response_does_not_rewind_the_session() {
        let mut session = Session::default();
        for timestamp in [9, 3, 4] {
            session.observe(&key("{ann}:cart"), "us".to_owned(), &token(timestamp));
        }
        assert!(session.header(&key("orders:{ann}"), "eu").contains(&token(9)));
        assert!(session.header(&Scope::Listing, "eu").contains(&token(9)));
        assert_eq!(session.header(&key("{bob}:cart"), "eu"), "");
    }

    #[test]
    fn read_of_many_keys_depends_only_on_those_keys() {
        let mut session = Session::default();
        session.observe(&Scope::of_keys("shop", ["a", "b"]), "us".to_owned(), &token(3));
        session.observe(&key("other"), "us".to_owned(), &token(9));
        let header = session.header(&Scope::of_keys("shop", ["c", "b"]), "eu");
        assert!(
            header.contains(&token(3)) && !header.contains(&token(9)),
            "{header}"
        );
    }

    #[test]
    fn evicted_keys_remain_covered() {
        let mut session = Session::default();
        let generation = GENERATION_KEYS_MAX as u64;
        for number in 1..=3 * generation {
            session.observe(&key(&number.to_string()), "us".to_owned(), &token(number));
        }
        let header = session.header(&key("1"), "eu");
        assert!(
            header.contains(&token(2 * generation)) && header.len() < 100,
            "{header}"
        );
    }
}
