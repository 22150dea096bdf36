//! Reports parts of a test that this machine cannot run. Whole tests are skipped by `scripts/needs.sh`.

use std::fs::OpenOptions;
use std::io::Write as _;

/// Reports a skipped part of a test, and adds it to the list that `./test` prints when it finishes.
pub fn report_skipped(description: &str) {
    eprintln!("SKIPPED: {description}");
    if let Ok(list) = std::env::var("SERIATIM_SKIPPED_LIST") {
        let mut list = OpenOptions::new().append(true).create(true).open(list).unwrap();
        writeln!(list, "{description}").unwrap();
    }
}
