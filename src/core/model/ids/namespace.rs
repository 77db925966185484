//! Names of user namespaces, buckets and system namespaces.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};

use crate::model::ids::{NameError, Tenant};
use crate::model::limits;
use crate::model::time::Hlc;

/// Name of a set of records that share one configuration.
///
/// User-chosen names either match `[a-z0-9][a-z0-9-]{1,62}` or are bucket names, which may contain
/// dots. A tenant's namespaces are prefixed with the tenant name and a slash. System namespaces
/// start with `_`, so they cannot collide with user-chosen names.
///
/// A whole-tenant name such as `acme/` refers to all namespaces of a tenant. It has settings but no
/// records.
///
/// Dropping a namespace starts a new *generation*, whose data is stored under the name followed by
/// `@` and the timestamp of the drop (decision 0069). Clients and requests never use such names.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(transparent)]
pub struct Namespace(std::sync::Arc<str>);

impl Ord for Namespace {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        // The rows of a batch share one allocation, and their IDs are compared many times.
        if std::sync::Arc::ptr_eq(&self.0, &other.0) {
            return std::cmp::Ordering::Equal;
        }
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for Namespace {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// System namespace that stores namespace configurations as ordinary replicated registers.
const SYSTEM_NAMESPACE: &str = "_system";

/// System namespace that stores access keys as ordinary replicated registers.
const IAM_NAMESPACE: &str = "_iam";

/// Number of hexadecimal digits of the generation in a stored name.
const GENERATION_DIGITS: usize = 16;

impl Namespace {
    /// Returns the name under which `generation` of this namespace is stored. The first generation,
    /// [`Hlc::ZERO`], uses the plain name.
    #[must_use]
    pub fn with_generation(&self, generation: Hlc) -> Self {
        match generation {
            Hlc::ZERO if self.plain_name().len() == self.0.len() => self.clone(),
            Hlc::ZERO => Self(self.plain_name().into()),
            Hlc(generation) => Self(format!("{}@{generation:016x}", self.plain_name()).into()),
        }
    }

    /// Returns the name that clients use for this namespace.
    #[must_use]
    pub fn without_generation(&self) -> Self {
        self.with_generation(Hlc::ZERO)
    }

    /// Returns the generation of a stored name.
    #[must_use]
    pub fn generation(&self) -> Hlc {
        let (_, generation) = split_generation(&self.0);
        generation
    }

    /// Returns the text of the name without its generation.
    #[must_use]
    pub fn plain_name(&self) -> &str {
        let (name, _) = split_generation(&self.0);
        name
    }

    /// Returns the tenant that a whole-tenant name such as `acme/` refers to.
    #[must_use]
    pub fn as_tenant(&self) -> Option<Tenant> {
        self.0.strip_suffix('/')?.parse().ok()
    }

    /// Returns the tenant that this namespace belongs to, if any.
    #[must_use]
    pub fn tenant(&self) -> Option<Tenant> {
        self.0.split_once('/')?.0.parse().ok()
    }

    /// Returns the system namespace that stores namespace configurations.
    #[must_use]
    pub fn system() -> Self {
        Self(SYSTEM_NAMESPACE.into())
    }

    /// Returns the system namespace that stores access keys.
    #[must_use]
    pub fn iam() -> Self {
        Self(IAM_NAMESPACE.into())
    }

    /// Resolves `name` within `tenant`, or at cluster level if `tenant` is `None`.
    ///
    /// # Errors
    /// Returns [`NameError`] if the name is invalid. A slash is rejected because it could address
    /// another tenant.
    pub fn new(tenant: Option<Tenant>, name: &str) -> Result<Self, NameError> {
        let bytes = name.as_bytes();
        let valid_character = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-';
        let valid = (limits::NAMESPACE_BYTES_MIN..=limits::NAMESPACE_BYTES_MAX).contains(&bytes.len())
            && bytes[0] != b'-'
            && bytes.iter().all(valid_character);
        if !valid && !is_bucket_name(name) {
            return Err(NameError::Namespace(name.to_owned()));
        }
        Ok(Self(match tenant {
            Some(tenant) => format!("{tenant}/{name}").into(),
            None => name.into(),
        }))
    }

    /// Resolves a bucket name within `tenant`, or at cluster level if `tenant` is `None`.
    ///
    /// # Errors
    /// Returns [`NameError::Bucket`] if the name violates the S3 naming rules.
    pub fn bucket(tenant: Option<Tenant>, name: &str) -> Result<Self, NameError> {
        if !is_bucket_name(name) {
            return Err(NameError::Bucket(name.to_owned()));
        }
        Self::new(tenant, name)
    }

    /// Returns the whole-tenant name, such as `acme/`, which refers to all namespaces of `tenant`.
    #[must_use]
    pub fn for_tenant(tenant: Tenant) -> Self {
        Self(format!("{tenant}/").into())
    }

    /// Returns the whole-tenant name of this namespace's tenant, or `None` if it has no tenant.
    #[must_use]
    pub fn whole_tenant(&self) -> Option<Self> {
        let slash = self.0.find('/')?;
        Some(Self(self.0[..=slash].into()))
    }

    /// Returns whether this is a whole-tenant name such as `acme/`.
    #[must_use]
    pub fn is_whole_tenant(&self) -> bool {
        self.0.ends_with('/')
    }

    /// Returns whether `other` is this namespace or one of its generations. A whole-tenant name
    /// such as `acme/` also covers all namespaces of that tenant.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self == other
            || *self.0 == *other.plain_name()
            || (self.is_whole_tenant() && other.0.starts_with(&*self.0))
    }

    /// Returns the name without the prefix of `tenant`. A whole-tenant name such as `acme/` becomes
    /// `/`. Returns `None` if the namespace does not belong to `tenant`.
    #[must_use]
    pub fn name_in(&self, tenant: Tenant) -> Option<&str> {
        match self.0.strip_prefix(tenant.as_str())? {
            "/" => Some("/"),
            name => name.strip_prefix('/'),
        }
    }

    /// Returns the name without its tenant prefix.
    #[must_use]
    pub fn unqualified_name(&self) -> &str {
        self.0.rsplit('/').next().unwrap_or_default()
    }

    /// Parses a stored name, which can be a user namespace, a system namespace or a whole-tenant
    /// name. Any name other than a system namespace can have a generation.
    ///
    /// # Errors
    /// Returns [`NameError`] for any other text.
    pub fn from_stored(text: &str) -> Result<Self, NameError> {
        let (name, generation) = split_generation(text);
        let plain = match (text, name.strip_suffix('/')) {
            (SYSTEM_NAMESPACE | IAM_NAMESPACE, _) => Self(text.into()),
            (_, Some(tenant)) => Self::for_tenant(tenant.parse()?),
            _ => name.parse()?,
        };
        Ok(match generation {
            Hlc::ZERO => plain,
            generation => plain.with_generation(generation),
        })
    }

    /// Returns whether this is a system namespace.
    #[must_use]
    pub fn is_system(&self) -> bool {
        self.0.starts_with('_')
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Splits a stored name into the plain name and the generation. A suffix that is not the canonical
/// form of a generation remains part of the name, which makes the name invalid.
fn split_generation(text: &str) -> (&str, Hlc) {
    let split = || {
        let (name, suffix) = text.split_at_checked(text.len().checked_sub(GENERATION_DIGITS + 1)?)?;
        let digits = suffix.strip_prefix('@')?;
        let is_canonical = digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        let generation = u64::from_str_radix(digits, 16).ok()?;
        (is_canonical && generation > 0).then_some((name, Hlc(generation)))
    };
    split().unwrap_or((text, Hlc::ZERO))
}

/// Returns whether `name` is a valid S3 bucket name, consisting of dot-separated labels.
fn is_bucket_name(name: &str) -> bool {
    let is_inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let is_label = |label: &str| {
        let ends = [label.bytes().next(), label.bytes().next_back()];
        ends.iter().all(|end| end.is_some_and(|b| b != b'-')) && label.bytes().all(is_inner)
    };
    (limits::BUCKET_BYTES_MIN..=limits::NAMESPACE_BYTES_MAX).contains(&name.len())
        && name.split('.').all(is_label)
        && name.parse::<std::net::Ipv4Addr>().is_err()
}

impl FromStr for Namespace {
    type Err = NameError;

    /// Parses `NAME` or `TENANT/NAME`.
    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.split_once('/') {
            Some((tenant, name)) => Self::new(Some(tenant.parse()?), name),
            None => Self::new(None, text),
        }
    }
}

impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Namespace {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
        Self::from_stored(&text).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_follow_the_contract() {
        for good in ["ab", "0-", "packages", &"n".repeat(63), "a/shop", "acme/acme"] {
            assert_eq!(good.parse::<Namespace>().unwrap().as_str(), good);
        }
        for bad in ["a", "", "-a", "_system", "_iam", "Ab", "a..b", &"n".repeat(64)] {
            assert!(bad.parse::<Namespace>().is_err(), "{bad}");
            assert!(format!("acme/{bad}").parse::<Namespace>().is_err(), "{bad}");
        }
        for bad in ["/shop", "_iam/shop", "Acme/shop", "acme/shop/a", "acme//shop"] {
            assert!(bad.parse::<Namespace>().is_err(), "{bad}");
        }
        for bad in ["_other", "_iam/", "/", "acme/shop/"] {
            assert!(Namespace::from_stored(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn generations_round_trip_and_are_not_client_names() {
        for name in ["shop", "acme/my.shop", "acme/"] {
            let plain = Namespace::from_stored(name).unwrap();
            let stored = plain.with_generation(Hlc(0xab));
            assert_eq!(stored.as_str(), format!("{name}@00000000000000ab"));
            assert_eq!(Namespace::from_stored(stored.as_str()).as_ref(), Ok(&stored));
            assert_eq!((stored.generation(), plain.generation()), (Hlc(0xab), Hlc::ZERO));
            assert_eq!(stored.without_generation(), plain);
            assert_eq!(stored.whole_tenant(), plain.whole_tenant());
            assert!(plain.covers(&stored) && !stored.covers(&plain));
            assert!(stored.as_str().parse::<Namespace>().is_err());
        }
        for bad in [
            "shop@ab",
            "shop@0000000000000000",
            "shop@00000000000000AB",
            "shop@+0000000000000ab",
            "_system@00000000000000ab",
            "shop@00000000000000ab@00000000000000ab",
        ] {
            assert!(Namespace::from_stored(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn names_are_scoped_to_tenant() {
        let tenant = |name: &str| name.parse::<Tenant>().unwrap();
        let namespace = Namespace::new(Some(tenant("acme")), "shop").unwrap();
        assert_eq!(namespace, "acme/shop".parse().unwrap());
        assert_eq!(namespace.name_in(tenant("acme")), Some("shop"));
        for other in ["acm", "acme2", "shop"] {
            assert_eq!(namespace.name_in(tenant(other)), None, "{other}");
        }
        for bad in ["acme/shop", "other/shop", "/shop", "_system", "", "/"] {
            assert!(Namespace::new(Some(tenant("acme")), bad).is_err(), "{bad}");
        }
        let whole = Namespace::for_tenant(tenant("acme"));
        assert_eq!(Namespace::from_stored("acme/").as_ref(), Ok(&whole));
        assert_eq!(
            [&namespace, &whole].map(Namespace::whole_tenant),
            [Some(whole.clone()), Some(whole.clone())]
        );
        assert_eq!(
            (whole.name_in(tenant("acme")), whole.name_in(tenant("acm"))),
            (Some("/"), None)
        );
        let [shop, foreign]: [Namespace; 2] = ["shop", "acme2/shop"].map(|name| name.parse().unwrap());
        assert!(whole.covers(&namespace) && !whole.covers(&shop) && !whole.covers(&foreign));
        assert!(shop.covers(&shop) && !namespace.covers(&whole) && shop.whole_tenant().is_none());
    }

    #[test]
    fn bucket_names_follow_s3_rules_and_are_scoped_to_tenant() {
        let acme: Option<Tenant> = Some("acme".parse().unwrap());
        for good in ["abc", "my.bucket", "0.0", "1.2.3", "a-b.c-d", &"n".repeat(63)] {
            assert_eq!(Namespace::bucket(None, good), good.parse::<Namespace>());
            let qualified = format!("acme/{good}").parse::<Namespace>();
            assert_eq!(Namespace::bucket(acme, good), qualified);
            assert!(qualified.is_ok(), "{good}");
        }
        for bad in [
            "ab",
            "a..b",
            ".abc",
            "abc.",
            "abc-",
            "-abc",
            "a-.b",
            "a.-b",
            "Abc",
            "a_b",
            "_system",
            "10.0.0.1",
            &"n".repeat(64),
        ] {
            assert!(Namespace::bucket(None, bad).is_err(), "{bad}");
        }
    }
}
