//! `seriatim bench compare`: compares two reports.

use std::path::PathBuf;
use std::process::ExitCode;

use crate::compare::{Comparison, compare};
use crate::strategies::report::display_name;
use serde_json::json;

use super::strategies::read_rows;

const EXAMPLES: &str = "\
Rows are matched by strategy and figure. The ratio is the later median divided by the earlier median. The spread is \
the lowest and the highest ratio between any later and any earlier value. A single report has a value for each fifth \
of the measured time, or for each run. If both sides have only one value, there is no spread.

Examples:
  seriatim bench compare before.json after.json
  seriatim bench compare --before a1.json --before a2.json --after b1.json --after b2.json";

/// Compare benchmark reports, and print the ratio and spread of each figure.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompareArguments {
    /// The earlier report, then the later one
    #[arg(num_args = 2, required_unless_present_all = ["before", "after"], conflicts_with_all = ["before", "after"])]
    reports: Vec<PathBuf>,
    /// An earlier report; repeat for several
    #[arg(long, requires = "after")]
    before: Vec<PathBuf>,
    /// A later report; repeat for several
    #[arg(long, requires = "before")]
    after: Vec<PathBuf>,
    /// Print as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &CompareArguments) -> anyhow::Result<ExitCode> {
    let (before, after) = match arguments.reports.as_slice() {
        [before, after] => (vec![before.clone()], vec![after.clone()]),
        _ => (arguments.before.clone(), arguments.after.clone()),
    };
    let read = |files: &[PathBuf]| files.iter().map(|file| read_rows(file)).collect::<anyhow::Result<Vec<_>>>();
    let comparisons = compare(&read(&before)?, &read(&after)?);
    if arguments.json {
        println!("{}", json!({ "comparisons": comparisons }));
    } else {
        print_comparisons(&comparisons);
    }
    Ok(ExitCode::SUCCESS)
}

fn print_comparisons(comparisons: &[Comparison]) {
    println!("{:<34} {:<46} {:>14} {:>14} {:>8}  spread", "strategy", "figure", "before", "after", "ratio");
    for comparison in comparisons {
        let Comparison { strategy, figure, unit, before, after, ratio, spread } = comparison;
        let figure = display_name(figure);
        let value = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.2} {unit}"));
        let ratio = ratio.map_or_else(String::new, |ratio| format!("{ratio:.3}"));
        let spread = spread.map_or_else(String::new, |(low, high)| format!("{low:.3} to {high:.3}"));
        println!("{strategy:<34} {figure:<46} {:>14} {:>14} {ratio:>8}  {spread}", value(*before), value(*after));
    }
}
