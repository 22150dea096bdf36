//! Parses human-readable durations for the expiry of proposals.

use std::time::Duration;

/// The longest accepted duration, a thousand years, which keeps the expiry time representable as a date.
const EXPIRES_IN_MAX: Duration = Duration::from_secs(1_000 * 31_557_600);

/// Reads a duration such as `90s`, `15min` or `1h 30min`.
///
/// # Errors
/// Fails if the text is not a duration, is ambiguous, or is shorter than a millisecond or longer than a thousand years.
pub fn parse_expiry_duration(text: &str) -> Result<Duration, &'static str> {
    // Refuse ambiguous input, because `humantime` would parse `M` as months and `1 30m` as 130 minutes.
    if text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M") {
        return Err("has the unit M, which may mean minutes or months: write min or month");
    }
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_digit = |letter: char| letter.is_ascii_digit();
    if words.iter().zip(words.iter().skip(1)).any(|(one, next)| one.ends_with(is_digit) && next.starts_with(is_digit)) {
        return Err("has a number without a unit: write 1h 30min");
    }
    match humantime::parse_duration(text.trim()) {
        Ok(time) if time > EXPIRES_IN_MAX => Err("is longer than a thousand years"),
        Ok(time) if time >= Duration::from_millis(1) => Ok(time),
        Ok(_) | Err(_) => Err("must be a positive duration, such as 90s, 15min or 2h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_or_invalid_duration_is_refused() {
        let times = [("1m", 60), (" 15 min ", 900), ("1h 30m", 5_400), ("1.5h", 5_400), ("1month", 2_630_016)];
        for (text, seconds) in times {
            assert_eq!(parse_expiry_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in [
            "1M",
            "1h 30M",
            "1 30m",
            "0",
            "0s",
            "1ns",
            "60",
            "1h30",
            "-1h",
            "1,5h",
            "",
            "1001y",
            "99999999999999999999s",
        ] {
            assert!(parse_expiry_duration(text).is_err(), "{text}");
        }
    }
}
