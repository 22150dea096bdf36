//! Decodes the supported file formats: canonical bytes, hexadecimal text, or JSON with the bytes in a `canonical`
//! field.

use std::fmt;

use borsh::BorshDeserialize;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::InvalidFile;
use crate::transaction::text::quoted_text;

/// The fields of a file's JSON object that have not been checked yet.
pub(super) type JsonFields = Map<String, Value>;

const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// Decodes a value from a file in binary, hexadecimal or JSON format. For a JSON file, also returns the fields other
/// than `canonical`.
pub(super) fn decode_file<T: BorshDeserialize>(
    content: &[u8],
    value_name: &str,
) -> Result<(T, JsonFields), InvalidFile> {
    let binary_fault = match decode_exact(content, value_name) {
        Ok(value) => return Ok((value, JsonFields::new())),
        Err(fault) => fault,
    };
    let Some(text) = decode_text(content) else { return Err(binary_fault) };
    let unreadable_error =
        |reason: &dyn fmt::Display| InvalidFile::Unreadable(format!("the file contains no {value_name}: {reason}"));
    if text.trim_start_matches(WHITESPACE).starts_with('{') {
        let UniqueKeyJson(value) = serde_json::from_str(&text)
            .map_err(|fault| unreadable_error(&format!("its JSON is not valid: {fault}")))?;
        let mut fields = if let Value::Object(fields) = value { fields } else { JsonFields::new() };
        let hint = match (fields.contains_key("attestations"), fields.contains_key("detail")) {
            (true, _) => "it is a list of attestations. Save one of them, as with `jq '.attestations[0]'`",
            (_, true) => "it is an error response from a server. Read the error, and download the file again",
            _ => "its JSON has no field \"canonical\"",
        };
        let value = take_field(&mut fields, "canonical", value_name)?.ok_or_else(|| unreadable_error(&hint))?;
        return Ok((value, fields));
    }
    match hex::decode(text.replace(WHITESPACE, "")) {
        Ok(bytes) if bytes.is_empty() => Err(unreadable_error(&"it is empty")),
        Ok(bytes) => Ok((decode_exact(&bytes, value_name)?, JsonFields::new())),
        Err(_) if text.contains('\0') => {
            Err(unreadable_error(&"it is corrupt, or is UTF-16 without a byte order mark. Save it as UTF-8"))
        }
        Err(_) => {
            Err(unreadable_error(&"it is text, but neither a JSON object nor an even number of hexadecimal digits"))
        }
    }
}

/// Removes a JSON field that holds canonical bytes in hexadecimal, and decodes it.
pub(super) fn take_field<T: BorshDeserialize>(
    fields: &mut JsonFields,
    name: &str,
    value_name: &str,
) -> Result<Option<T>, InvalidFile> {
    fields.remove(name).map(|value| decode_exact(&decode_hex_field(name, &value)?, value_name)).transpose()
}

pub(super) fn decode_hex_field(name: &str, value: &Value) -> Result<Vec<u8>, InvalidFile> {
    let bytes = value.as_str().and_then(|text| hex::decode(text).ok());
    bytes.ok_or_else(|| InvalidFile::Unreadable(format!("its field \"{name}\" is not hexadecimal")))
}

fn decode_exact<T: BorshDeserialize>(mut bytes: &[u8], value_name: &str) -> Result<T, InvalidFile> {
    let reason = match T::deserialize(&mut bytes) {
        Ok(value) if bytes.is_empty() => return Ok(value),
        Ok(_) => format!("{} bytes follow the {value_name}", bytes.len()),
        Err(fault) => {
            format!("the file contains no {value_name}: it is corrupt, truncated or a different kind of file ({fault})")
        }
    };
    Err(InvalidFile::Unreadable(reason))
}

fn decode_text(content: &[u8]) -> Option<String> {
    let decode_utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| match bytes.as_chunks() {
        (pairs, []) => char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>().ok(),
        _ => None,
    };
    match content {
        [0xFF, 0xFE, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => String::from_utf8(rest.to_vec()).ok(),
    }
}

/// A JSON value without duplicate keys. Duplicates are refused because parsers disagree on which value applies.
struct UniqueKeyJson(Value);

impl<'de> Deserialize<'de> for UniqueKeyJson {
    fn deserialize<D: Deserializer<'de>>(reader: D) -> Result<Self, D::Error> {
        reader.deserialize_any(UniqueKeyVisitor).map(Self)
    }
}

struct UniqueKeyVisitor;

macro_rules! scalars {
    ($($method:ident: $type:ty,)+) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        }
    )+};
}

impl<'de> Visitor<'de> for UniqueKeyVisitor {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    scalars! { visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str, }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(UniqueKeyJson(item)) = array.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let mut fields = JsonFields::new();
        while let Some((name, UniqueKeyJson(value))) = object.next_entry::<String, _>()? {
            if fields.contains_key(&name) {
                return Err(A::Error::custom(format!("the field {} appears twice", quoted_text(&name))));
            }
            fields.insert(name, value);
        }
        Ok(fields.into())
    }
}
