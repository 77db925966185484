//! A deserializer that generates a deterministic sample of every struct and enum variant.
//!
//! A sample has one element in each collection, a value in each `Option` and the first variant of
//! each nested enum. Its values depend only on field names. Appending a variant therefore leaves
//! all existing samples unchanged.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};

use atoll_core::format::codec;
use data_encoding::HEXLOWER;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserializer, Serialize};

/// Samples for types that validate their contents.
const COMMIT: &[u8] = include_bytes!("../fuzz/corpus/commit/valid-09");
const POLICY: &str =
    r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"s3:*","Resource":"*"}]}"#;

/// Nesting depth at which a type is assumed to be recursive.
const DEPTH_MAX: usize = 64;

type Names = &'static [&'static str];

#[derive(Default)]
pub(super) struct Sampler {
    /// The layout and bytes of each struct and variant, by full type name and variant.
    lines: BTreeMap<(&'static str, String), String>,
    /// The full names of all visited types.
    types: BTreeSet<&'static str>,
    /// The enums whose variants have been scheduled.
    enums: BTreeSet<&'static str>,
    /// The remaining samples, each as the variants of the first enums that it contains.
    pending: Vec<Vec<u32>>,
    sample: Sample,
    pub(super) errors: Vec<String>,
}

/// The state of the sample that is being generated.
#[derive(Default)]
struct Sample {
    planned_variants: Vec<u32>,
    chosen_variants: Vec<u32>,
    enclosing_types: Vec<&'static str>,
    seed: u8,
    bytes: Vec<u8>,
}

impl Sampler {
    /// Samples `T` and all nested types, and checks each sample against the real codec.
    pub(super) fn add<T: Serialize + DeserializeOwned>(&mut self) {
        self.pending.push(Vec::new());
        while let Some(planned_variants) = self.pending.pop() {
            self.sample = Sample {
                planned_variants,
                ..Sample::default()
            };
            if let Err(error) = self.round_trip::<T>() {
                let path = self.sample.enclosing_types.join(" > ");
                self.errors
                    .push(format!("cannot sample {}: {error} {path}", type_name::<T>()));
            }
        }
    }

    fn round_trip<T: Serialize + DeserializeOwned>(&mut self) -> Result<(), Error> {
        let generated = self.value(std::marker::PhantomData::<T>, 0)?;
        let decoded: T = codec::decode("a sample", &self.sample.bytes).map_err(Error::custom)?;
        if [generated, decoded]
            .iter()
            .any(|value| codec::encode(value) != self.sample.bytes)
        {
            return Err(Error::custom("encoding and decoding use different layouts"));
        }
        // A tuple or a collection has no line of its own otherwise.
        if !type_name::<T>().starts_with("atoll_") {
            self.record(type_name::<T>(), String::new(), &[], 0);
        }
        Ok(())
    }

    pub(super) fn lines(&self) -> BTreeSet<String> {
        self.lines.values().cloned().collect()
    }

    /// Returns whether the name of a visited type ends with `path`.
    pub(super) fn has_visited(&self, path: &str) -> bool {
        self.types.iter().any(|visited| visited.ends_with(path))
    }

    fn value<'de, S: DeserializeSeed<'de>>(&mut self, value: S, seed: u8) -> Result<S::Value, Error> {
        self.enter(type_name::<S::Value>(), seed)?;
        let value = value.deserialize(&mut *self)?;
        self.sample.enclosing_types.pop();
        Ok(value)
    }

    fn enter(&mut self, name: &'static str, seed: u8) -> Result<(), Error> {
        if self.sample.enclosing_types.len() == DEPTH_MAX {
            return Err(Error::custom("the type is recursive"));
        }
        self.types.extend(name.split(is_delimiter));
        self.sample.enclosing_types.push(name);
        self.sample.seed = seed;
        Ok(())
    }

    /// Returns whether the current value has the type `name`, possibly inside a wrapper.
    fn is_sampling(&self, name: &str) -> bool {
        let innermost = self.sample.enclosing_types.last().unwrap();
        innermost.trim_end_matches('>').rsplit([':', '<']).next() == Some(name)
    }

    /// Returns an integer close to `base`, unless the current type accepts only certain values.
    fn integer(&self, base: i128) -> i128 {
        let is_partition = |name: &&str| name.trim_end_matches('>').ends_with("::PartitionId");
        // Both can be indexes into a collection, which has one element.
        if self.is_sampling("usize") || self.sample.enclosing_types.iter().rev().take(2).any(is_partition) {
            return 0;
        }
        if self.is_sampling("PartitionCount") {
            return 64;
        }
        base + i128::from(self.sample.seed % 100)
    }

    fn emit<T: Serialize>(&mut self, value: T) -> T {
        codec::encode_into(&value, &mut self.sample.bytes);
        value
    }

    fn choose_variant(&mut self, name: &'static str, count: usize) -> u32 {
        let chosen = &mut self.sample.chosen_variants;
        if self.enums.insert(name) {
            let plans = (1..count as u32).map(|index| [chosen.as_slice(), &[index]].concat());
            self.pending.extend(plans);
        }
        let index = self
            .sample
            .planned_variants
            .get(chosen.len())
            .copied()
            .unwrap_or(0);
        chosen.push(index);
        self.emit(index)
    }

    /// Keeps the first sample of a struct or variant, in which nested enums have their first variant.
    fn record(&mut self, name: &'static str, variant: String, fields: &[(String, &str)], start: usize) {
        self.types.extend(name.split(is_delimiter));
        let bytes = &self.sample.bytes[start..];
        self.lines
            .entry((name, variant))
            .or_insert_with_key(|(_, variant)| {
                let describe = |(field, name): &(String, &str)| format!("{field}: {}", short_name(name));
                let fields = fields.iter().map(describe).collect::<Vec<_>>().join(", ");
                format!(
                    "{}{variant} {{{fields}}} = {}",
                    short_name(name),
                    HEXLOWER.encode(bytes)
                )
            });
    }

    fn fields(&mut self, names: Names, len: usize) -> Fields<'_> {
        Fields {
            seed: self.sample.seed,
            sampler: self,
            names,
            len,
            visited: Vec::new(),
        }
    }

    fn structure<'de, V: Visitor<'de>>(
        &mut self,
        names: Names,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let start = self.sample.bytes.len();
        self.sample.seed = 0;
        let mut fields = self.fields(names, len);
        let value = visitor.visit_seq(&mut fields)?;
        let visited = fields.visited;
        self.record(type_name::<V::Value>(), String::new(), &visited, start);
        Ok(value)
    }
}

fn is_delimiter(character: char) -> bool {
    "<>()[],; ".contains(character)
}

/// Removes the module paths from a type name, so that types can move between modules.
fn short_name(name: &str) -> String {
    name.split_inclusive(is_delimiter)
        .filter_map(|path| path.rsplit("::").next())
        .collect()
}

macro_rules! numbers {
    ($($deserialize:ident $visit:ident $number:ident $base:expr;)*) => {$(
        fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let number: $number = self.integer($base).to_string().parse().unwrap();
            visitor.$visit(self.emit(number))
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    // Each base needs the full width of its type in the variable-length encoding.
    numbers! {
        deserialize_u8 visit_u8 u8 1;
        deserialize_u16 visit_u16 u16 1 << 8;
        deserialize_u32 visit_u32 u32 1 << 16;
        deserialize_u64 visit_u64 u64 1 << 32;
        deserialize_u128 visit_u128 u128 1 << 64;
        deserialize_i8 visit_i8 i8 -100;
        deserialize_i16 visit_i16 i16 -(1 << 8);
        deserialize_i32 visit_i32 i32 -(1 << 16);
        deserialize_i64 visit_i64 i64 -(1 << 32);
        deserialize_i128 visit_i128 i128 -(1 << 64);
        deserialize_f32 visit_f32 f32 1;
        deserialize_f64 visit_f64 f64 1;
    }

    serde::forward_to_deserialize_any! { char identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("the type needs a self-describing format"))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.emit(true))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_sampling("Policy") {
            return visitor.visit_str(self.emit(POLICY));
        }
        let text = format!("s{:02x}", self.sample.seed);
        visitor.visit_string(self.emit(text))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_sampling("EncodedCommit") {
            return visitor.visit_bytes(self.emit(COMMIT));
        }
        let bytes = vec![0xff, self.sample.seed];
        visitor.visit_byte_buf(self.emit(bytes))
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.emit(Some(()));
        visitor.visit_some(self)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure(&[], 1, visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let len = self.emit(1);
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(&mut self.fields(&[], len))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure(&[], len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.emit(1_usize);
        visitor.visit_map(self.fields(&[], 2))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure(names, names.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        serde_name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let name = type_name::<V::Value>();
        let start = self.sample.bytes.len();
        let index = self.choose_variant(name, variants.len());
        self.sample.seed = 0;
        let mut fields = self.fields(&[], 0);
        let value = visitor.visit_enum(Variant {
            index,
            fields: &mut fields,
        })?;
        let visited = fields.visited;
        // A private enum can define the encoding of a public type, whose name it then declares.
        let public_name = if name.contains(serde_name) {
            name
        } else {
            serde_name
        };
        self.record(
            public_name,
            format!("::{}", variants[index as usize]),
            &visited,
            start,
        );
        Ok(value)
    }
}

/// Generates the fields of a struct, variant or tuple, or the elements of a collection.
struct Fields<'a> {
    sampler: &'a mut Sampler,
    /// Empty if the fields are positional.
    names: Names,
    len: usize,
    seed: u8,
    /// The name and type of each generated field.
    visited: Vec<(String, &'static str)>,
}

impl Fields<'_> {
    fn generate<'de, S: DeserializeSeed<'de>>(&mut self, value: S) -> Result<S::Value, Error> {
        let seed = self.advance(type_name::<S::Value>());
        self.sampler.value(value, seed)
    }

    /// Records the next field and returns its seed.
    fn advance(&mut self, field_type: &'static str) -> u8 {
        let index = self.visited.len();
        let name = self
            .names
            .get(index)
            .map_or(index.to_string(), ToString::to_string);
        let seed = name
            .bytes()
            .fold(self.seed, |seed, byte| seed.wrapping_mul(31).wrapping_add(byte));
        self.visited.push((name, field_type));
        seed
    }
}

impl<'de> SeqAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, value: S) -> Result<Option<S::Value>, Error> {
        if self.visited.len() == self.len {
            return Ok(None);
        }
        Ok(Some(self.generate(value)?))
    }
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, key: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(key)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, value: S) -> Result<S::Value, Error> {
        self.generate(value)
    }
}

struct Variant<'a, 'b> {
    index: u32,
    fields: &'a mut Fields<'b>,
}

impl<'de> EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, tag: S) -> Result<(S::Value, Self), Error> {
        Ok((tag.deserialize(U32Deserializer::<Error>::new(self.index))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, value: S) -> Result<S::Value, Error> {
        self.fields.generate(value)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.fields.len = len;
        visitor.visit_seq(self.fields)
    }

    fn struct_variant<V: Visitor<'de>>(self, names: Names, visitor: V) -> Result<V::Value, Error> {
        self.fields.names = names;
        self.tuple_variant(names.len(), visitor)
    }
}
