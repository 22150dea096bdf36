//! Sizes and rates in settings: a number of bytes, or a number with a unit.

use bytesize::ByteSize;
use serde::{Deserialize, Deserializer, de};

/// Parses a size or rate, such as `1048576`, `512MiB` or `100 MB/s`, into a number of bytes.
///
/// # Errors
/// If the text is not a size, or the size does not fit.
pub fn parse_byte_count<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let size = super::trim_quotes(text).trim_end_matches("/s").parse::<ByteSize>().ok();
    size.and_then(|size| size.as_u64().try_into().ok())
        .ok_or_else(|| format!("{text:?} is not a size: specify a number of bytes, or add a unit as in 512MiB or 2GB"))
}

/// Deserialises a size from a configuration file, where it may be a number or a string with a unit.
///
/// # Errors
/// If the value is not a size, or does not fit in `T`.
pub fn deserialize_byte_count<'de, D: Deserializer<'de>, T: TryFrom<u64>>(input: D) -> Result<Option<T>, D::Error> {
    let value = toml::Value::deserialize(input)?;
    parse_byte_count(&value.to_string()).map(Some).map_err(de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_may_have_units() {
        for (text, bytes) in [("7", 7), ("512MiB", 512 << 20), ("1.5Gi", 3 << 29), (" 100 MB/s\r", 100_000_000_u64)] {
            assert_eq!(parse_byte_count(text), Ok(bytes));
        }
        assert!(["", "-1", "1,5GB", "much", "8GB"].iter().all(|text| parse_byte_count::<u32>(text).is_err()));
        for value in [toml::Value::from(2_048), "2KiB".into()] {
            assert_eq!(deserialize_byte_count(value), Ok(Some(2_048_u64)));
        }
    }
}
