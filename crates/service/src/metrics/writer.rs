//! Encodes counters, gauges and histograms as Prometheus metric families.

use std::fmt;
use std::time::Duration;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use seams::meters::{BOUNDS, Distribution};
use seams::saturating;

/// The label names and values of one Prometheus time series.
pub type Labels<'a> = Vec<(&'a str, String)>;

/// The time series of one metric family, each as its labels and its value.
pub type Series<'a, T> = [(Labels<'a>, T)];

/// Encodes Prometheus metric families. A metric's unit, if any, is appended to its name.
#[derive(Debug)]
pub struct MetricsWriter<'a> {
    encoder: DescriptorEncoder<'a>,
}

impl<'a> MetricsWriter<'a> {
    pub(super) const fn new(encoder: DescriptorEncoder<'a>) -> Self {
        Self { encoder }
    }

    fn start_family<'b>(
        &'b mut self,
        name: &'b str,
        unit: Option<&'b Unit>,
        help: &str,
        metric_type: MetricType,
    ) -> Result<MetricEncoder<'b>, fmt::Error> {
        self.encoder.encode_descriptor(name, help, unit, metric_type)
    }

    /// Writes a counter that has no unit.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        ConstCounter::new(value).encode(self.start_family(name, None, help, MetricType::Counter)?)
    }

    /// Writes a counter measured in bytes.
    pub fn bytes_counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        ConstCounter::new(value).encode(self.start_family(name, Some(&Unit::Bytes), help, MetricType::Counter)?)
    }

    /// Writes a counter measured in seconds.
    pub fn seconds_counter(&mut self, name: &str, help: &str, value: Duration) -> fmt::Result {
        let family = self.start_family(name, Some(&Unit::Seconds), help, MetricType::Counter)?;
        ConstCounter::new(value.as_secs_f64()).encode(family)
    }

    /// Writes a family of labelled counters measured in seconds.
    pub fn seconds_counters(&mut self, name: &str, help: &str, values: &Series<'_, Duration>) -> fmt::Result {
        let mut family = self.start_family(name, Some(&Unit::Seconds), help, MetricType::Counter)?;
        values.iter().try_for_each(|(labels, value)| {
            ConstCounter::new(value.as_secs_f64()).encode(family.encode_family(labels)?)
        })
    }

    /// Writes a family of labelled counters that have no unit.
    pub fn counters(&mut self, name: &str, help: &str, values: &Series<'_, u64>) -> fmt::Result {
        let mut family = self.start_family(name, None, help, MetricType::Counter)?;
        for (labels, value) in values {
            ConstCounter::new(*value).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }

    /// Writes a gauge that has no unit.
    pub fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        to_gauge(value).encode(self.start_family(name, None, help, MetricType::Gauge)?)
    }

    /// Writes a gauge measured in bytes.
    pub fn bytes_gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        to_gauge(value).encode(self.start_family(name, Some(&Unit::Bytes), help, MetricType::Gauge)?)
    }

    /// Writes a gauge whose value is a ratio.
    pub fn ratio_gauge(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        // Use a custom unit, because the Prometheus convention is "ratio" and the client library's built-in unit is
        // "ratios".
        let unit = Unit::Other("ratio".to_owned());
        ConstGauge::new(value).encode(self.start_family(name, Some(&unit), help, MetricType::Gauge)?)
    }

    /// Writes a gauge measured in seconds.
    pub fn seconds_gauge(&mut self, name: &str, help: &str, value: Duration) -> fmt::Result {
        let family = self.start_family(name, Some(&Unit::Seconds), help, MetricType::Gauge)?;
        ConstGauge::new(value.as_secs_f64()).encode(family)
    }

    /// Writes a family of labelled gauges that have no unit.
    pub fn gauges(&mut self, name: &str, help: &str, values: &Series<'_, u64>) -> fmt::Result {
        self.write_gauges_with_unit(None, name, help, values)
    }

    /// Writes a family of labelled gauges measured in bytes.
    pub fn bytes_gauges(&mut self, name: &str, help: &str, values: &Series<'_, u64>) -> fmt::Result {
        self.write_gauges_with_unit(Some(&Unit::Bytes), name, help, values)
    }

    fn write_gauges_with_unit(
        &mut self,
        unit: Option<&Unit>,
        name: &str,
        help: &str,
        values: &Series<'_, u64>,
    ) -> fmt::Result {
        let mut family = self.start_family(name, unit, help, MetricType::Gauge)?;
        for (labels, value) in values {
            to_gauge(*value).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }

    /// Writes a family of labelled gauges measured in seconds.
    pub fn seconds_gauges(&mut self, name: &str, help: &str, values: &Series<'_, Duration>) -> fmt::Result {
        let mut family = self.start_family(name, Some(&Unit::Seconds), help, MetricType::Gauge)?;
        for (labels, value) in values {
            ConstGauge::new(value.as_secs_f64()).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }

    /// Writes a histogram of durations, in seconds.
    pub fn histogram(&mut self, name: &str, help: &str, values: &Distribution) -> fmt::Result {
        encode_histogram(self.start_family(name, Some(&Unit::Seconds), help, MetricType::Histogram)?, values)
    }

    /// Writes a family of labelled histograms of durations, in seconds.
    pub fn histograms(&mut self, name: &str, help: &str, values: &Series<'_, Distribution>) -> fmt::Result {
        let mut family = self.start_family(name, Some(&Unit::Seconds), help, MetricType::Histogram)?;
        for (labels, value) in values {
            encode_histogram(family.encode_family(labels)?, value)?;
        }
        Ok(())
    }
}

fn encode_histogram(mut metric: MetricEncoder<'_>, values: &Distribution) -> fmt::Result {
    // Append infinity as the upper bound of the overflow bucket.
    let bounds = BOUNDS.iter().map(Duration::as_secs_f64).chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(values.buckets().iter().copied()).collect();
    metric.encode_histogram::<NoLabelSet>(values.sum().as_secs_f64(), values.count(), &buckets, None)
}

/// Converts a value to a gauge, saturating at `i64::MAX`. No real metric comes near that limit.
fn to_gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(saturating::to_i64(value))
}

/// Converts a length to a metric value.
#[must_use]
pub fn to_metric_value(length: usize) -> u64 {
    saturating::to_u64(length)
}
