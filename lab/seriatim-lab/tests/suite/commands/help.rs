//! Tests that `seriatim help` covers the commands of the test harness.

use super::binary::run_seriatim;

#[test]
fn the_help_command_shows_the_options_of_the_test_harness() {
    for (line, command) in [
        ("help chaos", "chaos"),
        ("help chaos run", "chaos run"),
        ("chaos help run", "chaos run"),
        ("help replay", "replay"),
        ("help bench scale", "bench scale"),
        ("bench help scale", "bench scale"),
    ] {
        let [by_command, by_option] = [line, &format!("{command} --help")].map(|line| {
            let output = run_seriatim(&line.split(' ').collect::<Vec<_>>());
            assert!(output.status.success(), "{line}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        });
        assert!(by_command.contains(&format!("Usage: seriatim {command} ")), "{by_command}");
        assert_eq!(by_command, by_option, "{line}");
    }
}
