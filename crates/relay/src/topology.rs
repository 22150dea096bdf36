//! The latency and bandwidth between emulated sites, as configured by `--rtt` and `--bandwidth`.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

const SITE_COUNT_DEFAULT: usize = 3;
const SITES_MAX: usize = 5;
const RTT_MAX: Duration = Duration::from_millis(500);
/// The minimum bandwidth of an emulated link, in bytes per second. A slower link cannot carry the cluster's heartbeats.
const LINK_BYTES_PER_SECOND_MIN: u64 = 100_000;

/// The latency and bandwidth of the links between emulated sites. Sites are numbered from 0 in code, and from 1 on the
/// command line.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(about = None, long_about = None)]
pub struct Topology {
    /// Emulate sites with this round-trip time, up to 500ms: 70ms for all links, or 70ms,1-2=10ms with an exception for
    /// sites 1 and 2. Nodes and validators are assigned to the sites in turn. The default is three sites.
    /// To add site 4 or 5, specify a link to it
    #[arg(long, value_name = "TIME", value_parser = |text: &str| PerLinkSetting::parse(text, parse_round_trip))]
    rtt: Option<PerLinkSetting<Duration>>,
    /// Limit the bandwidth in each direction between two emulated sites, such as 100Mbit/s, or 1-3=1MB/s,2-3=1MB/s
    #[arg(long, value_name = "RATE", value_parser = |text: &str| PerLinkSetting::parse(text, parse_bandwidth))]
    bandwidth: Option<PerLinkSetting<NonZeroU64>>,
}

impl Topology {
    /// Returns whether latency or bandwidth is emulated, in which case traffic must pass through relays.
    pub const fn emulates_latency_or_bandwidth(&self) -> bool {
        self.rtt.is_some() || self.bandwidth.is_some()
    }

    /// Returns the emulated site that hosts the node or validator with this index. Sites are assigned round-robin.
    #[must_use]
    pub fn site_for_process(&self, process_index: usize) -> usize {
        let rtt_site_pairs = self.rtt.iter().flat_map(|rtt| rtt.values_by_site_pair.keys());
        let site_pairs =
            rtt_site_pairs.chain(self.bandwidth.iter().flat_map(|bandwidth| bandwidth.values_by_site_pair.keys()));
        process_index % site_pairs.map(|(_, higher)| higher + 1).fold(SITE_COUNT_DEFAULT, usize::max)
    }

    /// The longest round trip in milliseconds, if any is emulated.
    pub fn rtt_max_ms(&self) -> Option<u128> {
        let rtt = self.rtt.as_ref()?;
        rtt.values_by_site_pair.values().chain(&rtt.default).max().map(Duration::as_millis)
    }

    /// Returns the name and value of the `--rtt` and `--bandwidth` flags, for each flag that was given.
    pub fn command_line_flags(&self) -> impl Iterator<Item = (&'static str, String)> {
        let rtt = self.rtt.iter().map(|rtt| ("rtt", rtt.flag_text.clone()));
        rtt.chain(self.bandwidth.iter().map(|bandwidth| ("bandwidth", bandwidth.flag_text.clone())))
    }

    pub(crate) fn one_way_delay(&self, from: usize, to: usize) -> Duration {
        self.rtt.as_ref().and_then(|rtt| rtt.value_for_link(from, to)).unwrap_or_default() / 2
    }

    pub(crate) fn link_bytes_per_second(&self, from: usize, to: usize) -> Option<NonZeroU64> {
        self.bandwidth.as_ref()?.value_for_link(from, to)
    }

    /// Parses a topology from the values of `--rtt` and `--bandwidth`.
    ///
    /// # Errors
    /// Returns a message that explains why a value is invalid.
    pub fn parse(rtt: &str, bandwidth: Option<&str>) -> Result<Self, String> {
        let bandwidth = bandwidth.map(|text| PerLinkSetting::parse(text, parse_bandwidth)).transpose()?;
        Ok(Self { rtt: Some(PerLinkSetting::parse(rtt, parse_round_trip)?), bandwidth })
    }
}

#[derive(Debug, Clone)]
struct PerLinkSetting<T> {
    default: Option<T>,
    /// The values for specific links, keyed by site pair with the lower site first.
    values_by_site_pair: BTreeMap<(usize, usize), T>,
    flag_text: String,
}

impl<T: Copy> PerLinkSetting<T> {
    fn parse(text: &str, value: fn(&str) -> Result<T, String>) -> Result<Self, String> {
        let (mut default, mut pairs, text) = (None, BTreeMap::new(), text.split_whitespace().collect::<String>());
        for item in text.split(',') {
            let previous = match item.split_once('=') {
                Some((sites, value_text)) => pairs.insert(parse_site_pair(sites)?, value(value_text)?),
                None => default.replace(value(item)?),
            };
            if previous.is_some() {
                return Err(format!(
                    "{item} sets a link twice: specify one default value, and at most one value per pair, as in \
                     1-2=VALUE"
                ));
            }
        }
        Ok(Self { default, values_by_site_pair: pairs, flag_text: text })
    }

    fn value_for_link(&self, from: usize, to: usize) -> Option<T> {
        self.values_by_site_pair.get(&(from.min(to), from.max(to))).copied().or(self.default).filter(|_| from != to)
    }
}

fn parse_site_pair(text: &str) -> Result<(usize, usize), String> {
    let site = |text: &str| text.parse::<usize>().ok()?.checked_sub(1).filter(|site| *site < SITES_MAX);
    match text.split_once('-').and_then(|(one, other)| site(one).zip(site(other))) {
        Some((one, other)) if one != other => Ok((one.min(other), one.max(other))),
        Some(_) | None => Err(format!("{text:?} is not a pair of different sites from 1 to {SITES_MAX}, such as 1-3")),
    }
}

/// Parses a round-trip time. A number without a unit is in milliseconds.
fn parse_round_trip(text: &str) -> Result<Duration, String> {
    let time = text.parse().map(Duration::from_millis).ok().or_else(|| humantime::parse_duration(text).ok());
    time.filter(|time| *time <= RTT_MAX)
        .ok_or_else(|| format!("{text:?} is not a duration of up to {RTT_MAX:?}, such as 70ms"))
}

fn parse_bandwidth(text: &str) -> Result<NonZeroU64, String> {
    let (number, unit) = text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()));
    let invalid = || {
        format!(
            "{text:?} is not a rate of 100kB/s or more: specify a whole number and a unit, as in 1MB/s or 100Mbit/s"
        )
    };
    let factor: u64 = match unit.trim_end_matches("/s") {
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "Mbit" | "mbit" | "Mbps" => 125_000,
        "Gbit" | "gbit" | "Gbps" => 125_000_000,
        _ => return Err(invalid()),
    };
    let rate = number.parse().ok().and_then(|number| factor.checked_mul(number));
    rate.filter(|rate| *rate >= LINK_BYTES_PER_SECOND_MIN).and_then(NonZeroU64::new).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_site_pair_setting_overrides_the_default_in_both_directions() {
        let topology = Topology::parse("70, 3-1=250 ms", Some("1-2=8Mbit/s")).unwrap();
        let delays = [(0, 0), (0, 1), (0, 2), (2, 0)].map(|(from, to)| topology.one_way_delay(from, to).as_millis());
        assert_eq!((delays, topology.rtt_max_ms()), ([0, 35, 125, 125], Some(250)));
        assert_eq!(
            (topology.link_bytes_per_second(1, 0), topology.link_bytes_per_second(0, 2)),
            (NonZeroU64::new(1_000_000), None)
        );
        assert_eq!((topology.site_for_process(4), Topology::parse("1-5=9", None).unwrap().site_for_process(4)), (1, 4));
    }

    #[test]
    fn ambiguous_and_excessive_values_are_rejected() {
        for rtt in ["", "70,80", "70s", "-1", "1-1=5", "0-1=5", "1-6=5", "1-2=5,2-1=6"] {
            assert!(Topology::parse(rtt, None).is_err(), "{rtt}");
        }
        for bandwidth in ["100", "0MB/s", "1kB/s", "1Mb", "99999999999GB"] {
            assert!(Topology::parse("0", Some(bandwidth)).is_err(), "{bandwidth}");
        }
    }
}
