//! Least-squares fitting of a straight line to measurements.

/// A straight line fitted to measurements.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct FittedLine {
    /// The value of y at x = 0.
    pub(crate) intercept: f64,
    /// The rise per unit of x.
    pub(crate) slope: f64,
}

impl FittedLine {
    /// Fits the line that minimises the squared relative errors, so that small values count as much as large ones.
    /// Ignores points whose y is not positive. Returns `None` if fewer than two values of x remain.
    pub(crate) fn fit(points: &[(f64, f64)]) -> Option<Self> {
        let points: Vec<(f64, f64, f64)> =
            points.iter().filter(|(_, y)| *y > 0.0).map(|(x, y)| (*x, *y, 1.0 / (y * y))).collect();
        let sum = |value: &dyn Fn(&(f64, f64, f64)) -> f64| points.iter().map(value).sum::<f64>();
        let weight = sum(&|point| point.2);
        let (x, y) = (sum(&|point| point.2 * point.0) / weight, sum(&|point| point.2 * point.1) / weight);
        let spread = sum(&|point| point.2 * (point.0 - x) * (point.0 - x));
        let slope = sum(&|point| point.2 * (point.0 - x) * (point.1 - y)) / spread;
        let line = Self { intercept: y - slope * x, slope };
        (line.intercept.is_finite() && line.slope.is_finite()).then_some(line)
    }

    /// Returns the largest deviation of any point from the line, as a percentage of that point's y value.
    pub(crate) fn largest_deviation_percent(&self, points: &[(f64, f64)]) -> f64 {
        let deviation = |(x, y): &(f64, f64)| ((self.intercept + self.slope * x - y) / y).abs() * 100.0;
        points.iter().map(deviation).fold(0.0, f64::max)
    }
}
