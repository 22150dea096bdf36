//! Parses JSON request bodies, with or without a byte order mark. The number of values is limited to bound memory use.

use std::fmt;

use axum::Json;
use bytes::Bytes;
use proto::{Problem, ProblemKind};
use serde::de::{DeserializeOwned, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::request::deserialization_problem;

/// The maximum number of JSON values in a request body, including nested values. It is more than twice the number in
/// the largest valid request to a node.
const JSON_VALUES_MAX: usize = 200_000;

/// Parses a request body that contains a JSON object.
///
/// # Errors
/// If the body is not UTF-8, is not JSON, does not match `T`, or has too many values.
pub fn parse_json_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    let bytes = strip_byte_order_mark(bytes)?;
    // Refuse arrays, because serde would map their items to struct fields by position.
    if bytes.trim_ascii_start().starts_with(b"[") {
        return Err(Problem::bad_request("body", "is an array: send an object"));
    }
    if bytes.len() > JSON_VALUES_MAX && count_commas(bytes) >= JSON_VALUES_MAX {
        let message = format!("the body has more than {JSON_VALUES_MAX} values: send several requests");
        return Err(Problem::new(ProblemKind::MessageTooLarge, message));
    }
    // Parse again with field-path tracking only after an error, because tracking is slower.
    serde_json::from_slice(bytes).or_else(|_without_path| {
        check_utf8(bytes)?;
        Ok(Json::from_bytes(bytes)
            .map_err(|rejection| deserialization_problem::<serde_json::Error>("body", &rejection))?
            .0)
    })
}

/// Splits a JSON array into its unparsed items. Returns `None` if there are more than `items_max` items.
///
/// # Errors
/// If the body is not UTF-8, not JSON, or not an array.
pub fn split_json_array(body: &Bytes, items_max: usize) -> Result<Option<Vec<Bytes>>, Problem> {
    let bytes = strip_byte_order_mark(body)?;
    check_utf8(bytes)?;
    let mut reader = serde_json::Deserializer::from_slice(bytes);
    let items = reader.deserialize_seq(BoundedArrayVisitor(items_max)).and_then(|items| reader.end().map(|()| items));
    let items = items.map_err(|fault| Problem::bad_request("body", fault.to_string()))?;
    Ok(items.map(|items| items.iter().map(|item| body.slice_ref(item.get().as_bytes())).collect()))
}

/// Deserialises `null` as the default value, because generated clients send `null` for omitted fields. Use it with
/// `#[serde(default, deserialize_with = …)]`.
///
/// # Errors
/// If the value is neither `null` nor a valid `T`.
pub fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(field: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(field)?.unwrap_or_default())
}

struct BoundedArrayVisitor(usize);

impl<'de> Visitor<'de> for BoundedArrayVisitor {
    type Value = Option<Vec<&'de RawValue>>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = array.next_element()? {
            if items.len() == self.0 {
                while array.next_element::<IgnoredAny>()?.is_some() {}
                return Ok(None);
            }
            items.push(item);
        }
        Ok(Some(items))
    }
}

fn strip_byte_order_mark(bytes: &[u8]) -> Result<&[u8], Problem> {
    if bytes.starts_with(&[0xFF, 0xFE]) || bytes.starts_with(&[0xFE, 0xFF]) {
        return Err(Problem::bad_request("body", "is UTF-16: send JSON as UTF-8"));
    }
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes))
}

fn check_utf8(bytes: &[u8]) -> Result<(), Problem> {
    std::str::from_utf8(bytes).map(drop).map_err(|fault| Problem::bad_request("body", format!("is not UTF-8: {fault}")))
}

/// Counts the commas in `json` to estimate its number of values. The slower scan that excludes commas inside strings
/// runs only if the plain count reaches `JSON_VALUES_MAX`.
fn count_commas(json: &[u8]) -> usize {
    let total = json.iter().filter(|byte| **byte == b',').count();
    if total < JSON_VALUES_MAX {
        return total;
    }
    let (mut separators, mut is_in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b',' if !is_in_string => separators += 1,
            _ => {}
        }
    }
    separators
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct NestedTestBody {
        #[serde(default, deserialize_with = "null_as_default")]
        names: Vec<String>,
        inner: Option<Box<NestedTestBody>>,
    }

    #[test]
    fn a_parse_error_names_its_cause() {
        for (body, refusal) in [
            (r#"{"inner": {"Names": []}}"#, "inner.Names: unknown field: did you mean `names`?"),
            (r#"{"colour": 1}"#, "colour: unknown field: supported: `names`, `inner`"),
            (r#"{"names": null, "names": []}"#, "duplicate field `names`"),
            (r#"{"names": []} x"#, "trailing characters"),
            (r#"[["a"], null]"#, "is an array"),
        ] {
            let message = parse_json_body::<NestedTestBody>(body.as_bytes()).unwrap_err().message;
            assert!(message.contains(refusal), "{body}: {message}");
        }
        let tree: NestedTestBody = parse_json_body(br#"{"names": null, "inner": null}"#).unwrap();
        assert!(tree.names.is_empty() && tree.inner.is_none());
    }

    #[test]
    fn a_body_with_too_many_values_is_refused() {
        let many_values = format!(r#"{{"names": [{}""]}}"#, r#""","#.repeat(JSON_VALUES_MAX));
        assert_eq!(
            parse_json_body::<NestedTestBody>(many_values.as_bytes()).unwrap_err().kind,
            ProblemKind::MessageTooLarge
        );
        let single_value = format!(r#"{{"names": ["\"{}"]}}"#, ",".repeat(JSON_VALUES_MAX));
        assert_eq!(parse_json_body::<NestedTestBody>(single_value.as_bytes()).unwrap().names.len(), 1);
        let array = Bytes::from("\u{feff} [{}, [1, 2], 3]\n");
        assert_eq!(split_json_array(&array, 3).unwrap().unwrap(), ["{}", "[1, 2]", "3"]);
        assert_eq!(split_json_array(&array, 2).unwrap(), None);
        assert!(split_json_array(&Bytes::from("[{}] x"), 2).is_err());
    }
}
