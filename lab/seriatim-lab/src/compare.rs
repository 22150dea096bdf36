//! Compares each measured figure between two sets of benchmark reports.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::strategies::report::FigureRow;

/// The change in one benchmark figure between the earlier and the later reports.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Comparison {
    /// The name of the contention strategy.
    pub strategy: String,
    /// The name of the measured metric, such as throughput.
    pub figure: String,
    /// The unit of `before` and `after`.
    pub unit: String,
    /// Median of the earlier reports; `None` if they do not contain the figure.
    pub before: Option<f64>,
    /// Median of the later reports; `None` if they do not contain the figure.
    pub after: Option<f64>,
    /// The ratio `after / before`. `None` if either median is missing or `before` is zero.
    pub ratio: Option<f64>,
    /// The lowest and highest ratio of any later value to any earlier value. Each report contributes one value, but a
    /// side with a single report contributes that report's samples. `None` if both sides have only one value.
    pub spread: Option<(f64, f64)>,
}

/// Compares all figures of the reports, in the order of their first occurrence.
#[must_use]
pub fn compare(before: &[Vec<FigureRow>], after: &[Vec<FigureRow>]) -> Vec<Comparison> {
    let mut order = Vec::new();
    let (earlier, later) = (values_by_figure(before, &mut order), values_by_figure(after, &mut order));
    order
        .into_iter()
        .map(|(strategy, figure, unit)| {
            let key = (strategy.clone(), figure.clone());
            let values_in = |side: &BTreeMap<FigureKey, FigureValues>| side.get(&key).cloned().unwrap_or_default();
            let (old, new) = (values_in(&earlier), values_in(&later));
            let (before, after) = (median(&old.report_values), median(&new.report_values));
            let ratio = before.zip(after).filter(|(before, _)| *before != 0.0).map(|(before, after)| after / before);
            let (old, new) = (old.values_for_spread(), new.values_for_spread());
            let spread = ratio_range(old, new).filter(|_| old.len() + new.len() > 2);
            Comparison { strategy, figure, unit, before, after, ratio, spread }
        })
        .collect()
}

type FigureKey = (String, String);

/// The values of one figure in either the earlier or the later set of reports.
#[derive(Debug, Clone, Default)]
struct FigureValues {
    /// The figure's measured value in each report.
    report_values: Vec<f64>,
    /// The samples of all reports.
    samples: Vec<f64>,
}

impl FigureValues {
    /// Returns the values from which the spread is computed. Separate runs vary more than the samples within a run, so
    /// samples are used only if there is a single report.
    fn values_for_spread(&self) -> &[f64] {
        if self.report_values.len() > 1 || self.samples.is_empty() { &self.report_values } else { &self.samples }
    }
}

fn values_by_figure(
    reports: &[Vec<FigureRow>],
    order: &mut Vec<(String, String, String)>,
) -> BTreeMap<FigureKey, FigureValues> {
    let mut values: BTreeMap<FigureKey, FigureValues> = BTreeMap::new();
    for row in reports.iter().flatten() {
        if !order.iter().any(|(strategy, figure, _)| *strategy == row.strategy && *figure == row.figure) {
            order.push((row.strategy.clone(), row.figure.clone(), row.unit.clone()));
        }
        let figure_values = values.entry((row.strategy.clone(), row.figure.clone())).or_default();
        figure_values.report_values.push(row.measured);
        figure_values.samples.extend(&row.samples);
    }
    values
}

/// Returns the median of `values`, or `None` if the slice is empty.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        odd if odd % 2 == 1 => sorted.get(middle).copied(),
        _ => sorted.get(middle - 1).zip(sorted.get(middle)).map(|(low, high)| f64::midpoint(*low, *high)),
    }
}

fn ratio_range(before: &[f64], after: &[f64]) -> Option<(f64, f64)> {
    let extremes = |values: &[f64]| {
        let low = values.iter().copied().min_by(f64::total_cmp)?;
        Some((low, values.iter().copied().max_by(f64::total_cmp)?))
    };
    let ((old_low, old_high), (new_low, new_high)) = extremes(before).zip(extremes(after))?;
    (old_low > 0.0).then_some((new_low / old_high, new_high / old_low))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_rows(values: &[(&str, f64)]) -> Vec<FigureRow> {
        values.iter().map(|(figure, value)| FigureRow::without_prediction("serial", *figure, "1/s", *value)).collect()
    }

    #[test]
    fn a_comparison_gives_the_ratio_of_medians_and_the_range_of_pairwise_ratios() {
        let before = [
            report_rows(&[("rate", 10.0)]),
            report_rows(&[("rate", 20.0)]),
            report_rows(&[("rate", 12.0), ("gone", 1.0)]),
        ];
        let after = [report_rows(&[("rate", 30.0), ("new", 2.0)]), report_rows(&[("rate", 24.0)])];
        let comparisons = compare(&before, &after);
        let names: Vec<&str> = comparisons.iter().map(|comparison| comparison.figure.as_str()).collect();
        assert_eq!(names, ["rate", "gone", "new"]);
        assert_eq!(
            (comparisons[0].before, comparisons[0].after, comparisons[0].ratio),
            (Some(12.0), Some(27.0), Some(2.25))
        );
        assert_eq!(comparisons[0].spread, Some((1.2, 3.0)));
        assert_eq!((comparisons[1].ratio, comparisons[2].ratio, comparisons[2].spread), (None, None, None));
        assert_eq!(compare(&before[..1], &after[..1])[0].spread, None, "two values have a ratio and no spread");
    }

    #[test]
    fn comparing_single_reports_computes_the_spread_from_their_samples() {
        let sampled = |samples: &[f64]| {
            vec![FigureRow::without_prediction("serial", "rate", "1/s", 10.0).with_samples(samples.to_vec())]
        };
        let (steady, noisy) = (sampled(&[10.0, 10.0]), sampled(&[5.0, 20.0]));
        let spread = |before: &[Vec<FigureRow>], after: &[Vec<FigureRow>]| compare(before, after)[0].spread;
        assert_eq!(spread(std::slice::from_ref(&steady), std::slice::from_ref(&noisy)), Some((0.5, 2.0)));
        assert_eq!(spread(&[steady.clone(), steady], &[noisy.clone(), noisy]), Some((1.0, 1.0)), "of several reports");
    }
}
