//! Writes metrics, one family after another.

use std::fmt;
use std::time::Duration;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use seams::meters::{BOUNDS, Distribution};
use seams::saturating;

/// The labels of one series, with their values.
pub type Labels<'a> = Vec<(&'a str, String)>;

/// The series of one family.
pub type Series<'a, T> = [(Labels<'a>, T)];

/// Encodes metric families. A unit becomes the suffix of the name.
#[derive(Debug)]
pub struct MetricsWriter<'a> {
    encoder: DescriptorEncoder<'a>,
}

impl<'a> MetricsWriter<'a> {
    pub(super) const fn new(encoder: DescriptorEncoder<'a>) -> Self {
        Self { encoder }
    }

    fn family<'b>(
        &'b mut self,
        name: &'b str,
        unit: Option<&'b Unit>,
        help: &str,
        metric_type: MetricType,
    ) -> Result<MetricEncoder<'b>, fmt::Error> {
        self.encoder.encode_descriptor(name, help, unit, metric_type)
    }

    /// A counter without a unit.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        ConstCounter::new(value).encode(self.family(name, None, help, MetricType::Counter)?)
    }

    /// A counter of bytes.
    pub fn bytes_counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        ConstCounter::new(value).encode(self.family(name, Some(&Unit::Bytes), help, MetricType::Counter)?)
    }

    /// A counter of seconds.
    pub fn seconds_counter(&mut self, name: &str, help: &str, value: Duration) -> fmt::Result {
        let family = self.family(name, Some(&Unit::Seconds), help, MetricType::Counter)?;
        ConstCounter::new(value.as_secs_f64()).encode(family)
    }

    /// Counters of seconds with labels.
    pub fn seconds_counters(&mut self, name: &str, help: &str, values: &Series<'_, Duration>) -> fmt::Result {
        let mut family = self.family(name, Some(&Unit::Seconds), help, MetricType::Counter)?;
        values.iter().try_for_each(|(labels, value)| {
            ConstCounter::new(value.as_secs_f64()).encode(family.encode_family(labels)?)
        })
    }

    /// Counters with labels.
    pub fn counters(&mut self, name: &str, help: &str, values: &Series<'_, u64>) -> fmt::Result {
        let mut family = self.family(name, None, help, MetricType::Counter)?;
        for (labels, value) in values {
            ConstCounter::new(*value).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }

    /// A gauge without a unit.
    pub fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        gauge(value).encode(self.family(name, None, help, MetricType::Gauge)?)
    }

    /// A gauge of bytes.
    pub fn bytes_gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        gauge(value).encode(self.family(name, Some(&Unit::Bytes), help, MetricType::Gauge)?)
    }

    /// A gauge of a ratio.
    pub fn ratio_gauge(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        // Prometheus uses the unit "ratio"; the crate's own unit is the plural
        let unit = Unit::Other("ratio".to_owned());
        ConstGauge::new(value).encode(self.family(name, Some(&unit), help, MetricType::Gauge)?)
    }

    /// A gauge of seconds.
    pub fn seconds_gauge(&mut self, name: &str, help: &str, value: Duration) -> fmt::Result {
        let family = self.family(name, Some(&Unit::Seconds), help, MetricType::Gauge)?;
        ConstGauge::new(value.as_secs_f64()).encode(family)
    }

    /// Gauges with labels.
    pub fn gauges(&mut self, name: &str, help: &str, values: &Series<'_, u64>) -> fmt::Result {
        self.gauges_with_unit(None, name, help, values)
    }

    /// Gauges of bytes, with labels.
    pub fn bytes_gauges(&mut self, name: &str, help: &str, values: &Series<'_, u64>) -> fmt::Result {
        self.gauges_with_unit(Some(&Unit::Bytes), name, help, values)
    }

    fn gauges_with_unit(
        &mut self,
        unit: Option<&Unit>,
        name: &str,
        help: &str,
        values: &Series<'_, u64>,
    ) -> fmt::Result {
        let mut family = self.family(name, unit, help, MetricType::Gauge)?;
        for (labels, value) in values {
            gauge(*value).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }

    /// Gauges of seconds, with labels.
    pub fn seconds_gauges(&mut self, name: &str, help: &str, values: &Series<'_, Duration>) -> fmt::Result {
        let mut family = self.family(name, Some(&Unit::Seconds), help, MetricType::Gauge)?;
        for (labels, value) in values {
            ConstGauge::new(value.as_secs_f64()).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }

    /// A histogram of seconds.
    pub fn histogram(&mut self, name: &str, help: &str, values: &Distribution) -> fmt::Result {
        encode_histogram(self.family(name, Some(&Unit::Seconds), help, MetricType::Histogram)?, values)
    }

    /// Histograms of seconds, with labels.
    pub fn histograms(&mut self, name: &str, help: &str, values: &Series<'_, Distribution>) -> fmt::Result {
        let mut family = self.family(name, Some(&Unit::Seconds), help, MetricType::Histogram)?;
        for (labels, value) in values {
            encode_histogram(family.encode_family(labels)?, value)?;
        }
        Ok(())
    }
}

fn encode_histogram(mut metric: MetricEncoder<'_>, values: &Distribution) -> fmt::Result {
    // the last bucket has no upper bound
    let bounds = BOUNDS.iter().map(Duration::as_secs_f64).chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(values.buckets().iter().copied()).collect();
    metric.encode_histogram::<NoLabelSet>(values.sum().as_secs_f64(), values.count(), &buckets, None)
}

/// Gauges are signed 64-bit numbers. No value here comes near their limit.
fn gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(saturating::to_i64(value))
}

/// Converts a length to a metric value.
#[must_use]
pub fn count(length: usize) -> u64 {
    saturating::to_u64(length)
}
