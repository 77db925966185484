//! Enums that are strings in JSON and that preserve values added by newer nodes.

/// Defines an enum with the given JSON names and an additional `Unrecognized` variant.
/// `as "Name"` overrides its name in the OpenAPI document.
macro_rules! open_enum {
    (
        $(#[doc = $doc:literal])*
        pub enum $name:ident $(as $schema_name:literal)? {
            $($(#[$attribute:meta])* $variant:ident = $text:literal,)+
        }
    ) => {
        $(#[doc = $doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$attribute])* $variant,)+
            /// A value that this version does not know.
            Unrecognized(String),
        }

        impl $name {
            /// Returns the name used in JSON.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)+
                    Self::Unrecognized(text) => text,
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $($text => Self::$variant,)+
                    _ => Self::Unrecognized(text.to_owned()),
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                Ok(Self::from(text.as_str()))
            }
        }

        #[cfg(feature = "openapi")]
        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                $crate::admin::open_enum::schema(&[$($doc),*], &[$($text),+])
            }
        }

        #[cfg(feature = "openapi")]
        impl utoipa::ToSchema for $name {
            $(fn name() -> std::borrow::Cow<'static, str> {
                std::borrow::Cow::Borrowed($schema_name)
            })?
        }
    };
}

pub(super) use open_enum;

/// Returns the schema that `utoipa` would derive for an enum with only the known values.
#[cfg(feature = "openapi")]
pub(super) fn schema(doc_lines: &[&str], values: &[&str]) -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
    let doc_lines: Vec<&str> = doc_lines.iter().map(|line| line.trim()).collect();
    utoipa::openapi::ObjectBuilder::new()
        .schema_type(utoipa::openapi::Type::String)
        .description(Some(doc_lines.join("\n")))
        .enum_values(Some(values.iter().copied()))
        .into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::admin::workers::WorkerKind;

    #[test]
    fn known_and_unknown_values_round_trip() {
        for (text, kind) in [
            ("actor", WorkerKind::Actor),
            ("fiber", WorkerKind::Unrecognized("fiber".to_owned())),
        ] {
            assert_eq!(serde_json::from_value::<WorkerKind>(json!(text)).unwrap(), kind);
            assert_eq!(json!(kind), text);
            assert_eq!(kind.to_string(), text);
        }
    }

    #[cfg(feature = "openapi")]
    #[test]
    fn schema_lists_only_known_values() {
        use utoipa::{PartialSchema as _, ToSchema as _};

        let expected = json!({
            "type": "string",
            "description": "The execution model of an activity.",
            "enum": ["worker", "task", "actor", "thread"],
        });
        assert_eq!(json!(WorkerKind::schema()), expected);
        assert_eq!(WorkerKind::name(), "Kind");
    }
}
