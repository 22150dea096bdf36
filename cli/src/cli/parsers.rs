//! Parsers for command-line values, shared by all commands.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Parses a duration such as `90s`, `2min` or `1h 30min`. A number without a unit means seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if let Ok(seconds) = text.parse() {
        return check_duration_limit(Duration::from_secs(seconds));
    }
    humantime::parse_duration(text)
        .map_err(|fault| format!("{fault}: expected a duration such as 90s, 2min or 1h, of at most a million years"))
        .and_then(check_duration_limit)
}

/// Refuses a duration of more than a million years, which could overflow a clock or a 64-bit count of milliseconds.
pub(super) fn check_duration_limit(time: Duration) -> Result<Duration, String> {
    const YEAR: Duration = Duration::from_secs(31_557_600);
    if time <= YEAR * 1_000_000 { Ok(time) } else { Err("the duration must be at most a million years".to_owned()) }
}

/// Parses how long a proposal stays open, given either in the desk's duration syntax or as a number of seconds.
///
/// # Errors
/// Fails if the text is not a duration, or is ambiguous.
pub fn parse_expiry(text: &str) -> Result<Duration, String> {
    let seconds = text.trim().parse().map(Duration::from_secs);
    seconds
        .or_else(|_no_number| {
            desk_engine::parse_expiry_duration(text).map_err(|reason| format!("the duration {reason}"))
        })
        .and_then(check_duration_limit)
}

/// Returns a parser for a duration in whole seconds, which refuses values outside `range`.
pub fn seconds_parser(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static {
    move |text| {
        let time = parse_duration(text)?;
        match time.as_secs() {
            _ if time.subsec_nanos() != 0 => Err("expected a whole number of seconds".to_owned()),
            seconds if range.contains(&seconds) => Ok(seconds),
            seconds => Err(format!("{seconds} s is not between {} s and {} s", range.start(), range.end())),
        }
    }
}

/// Parses the address of a node, given as `host:port` or as a URI.
pub fn parse_address(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("an address is missing".to_owned()),
        address if address.contains(|character: char| character.is_whitespace() || character == ';') => {
            Err("addresses are separated by commas".to_owned())
        }
        // Require a port unless the address is a URI, whose scheme implies a default port.
        address if address.contains("://") || has_port(address) => Ok(address.to_owned()),
        _ => Err("expected HOST:PORT".to_owned()),
    }
}

fn has_port(address: &str) -> bool {
    address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_with_and_without_a_unit() {
        for (text, expected) in [("10", 10), ("10s", 10), (" 2min ", 120), ("1h 30min", 5_400), ("0", 0)] {
            assert_eq!(seconds_parser(0..=86_400)(text), Ok(expected), "{text}");
        }
        for text in ["", "soon", "10x", "-5", "1500ms", "2d"] {
            assert!(seconds_parser(0..=86_400)(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_address_needs_a_port_unless_it_is_a_uri() {
        for text in ["a:1", " 127.0.0.1:7400", "[::1]:7400", "https://a"] {
            assert_eq!(parse_address(text).as_deref(), Ok(text.trim()), "{text}");
        }
        for text in ["", "127.0.0.1", "a:", "a:port", ":7400", "a:0", "a:1 b:2", "a:1;b:2"] {
            assert!(parse_address(text).is_err(), "{text}");
        }
    }
}
