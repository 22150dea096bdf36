//! Tests of the help output and of the `status` and `backup` shortcuts.

use serde_json::Value;

use super::basics::{run, seriatim, stderr_text, stdout_text};
use super::support::{TEST_CLUSTER_NAME, TestCluster, commit_sample_transaction, key};

fn command_output(line: &str) -> String {
    let output = seriatim(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    assert!(output.status.success(), "{line}: {}", stderr_text(&output));
    stdout_text(&output)
}

/// Returns the first word of each indented line after `Commands:` in a help text, which is how scripts parse the
/// command list.
fn listed_commands(help: &str) -> Vec<&str> {
    let block = help.split_once("\nCommands:\n").expect(help).1.lines().map_while(|line| line.strip_prefix("  "));
    block.filter_map(|line| line.split(' ').next()).filter(|word| !word.is_empty()).collect()
}

#[test]
fn long_lists_of_commands_have_headings_and_remain_one_block() {
    for (line, first, member) in [
        ("--help", ["SET", "init", "doctor"], "backups"),
        ("-h", ["SET", "init", "doctor"], "status"),
        ("admin --help", ["INSPECT", "status", "members"], "resume"),
        ("wallet --help", ["KEYS", "keygen", "party"], "countersign"),
    ] {
        let help = command_output(line);
        let names = listed_commands(&help);
        assert!(names.starts_with(&first) && names.contains(&member) && names.ends_with(&["help"]), "{help}");
        assert!(!names.contains(&"copy-secrets") && help.contains("\nOptions:\n"), "{help}");
    }
}

#[test]
fn the_help_describes_one_command_for_backups() {
    let help = command_output("--help") + &command_output("admin --help");
    for (spelling, shortcut) in [("backups", "run|list|find"), ("restore", "restore"), ("backup", "create")] {
        let description = format!("Same as `seriatim backup {shortcut}`");
        assert!(help.lines().any(|line| line.trim().starts_with(spelling) && line.ends_with(&description)), "{help}");
    }
}

#[test]
fn the_help_command_prints_the_same_as_the_option() {
    assert_eq!(command_output("help"), command_output("--help"));
    for command in ["admin", "admin join", "wallet policy set", "status", "backup", "backup create"] {
        assert_eq!(
            command_output(&format!("help {command}")),
            command_output(&format!("{command} --help")),
            "{command}"
        );
    }
    assert_eq!(command_output("admin help join"), command_output("admin join --help"));
    let unknown = seriatim(&["help", "nonsense"]).output().unwrap();
    assert!(
        unknown.status.code() == Some(2) && stderr_text(&unknown).contains("nonsense"),
        "{}",
        stderr_text(&unknown)
    );
}

#[test]
fn shortcuts_have_their_own_usage_and_completions() {
    let incomplete = stderr_text(&seriatim(&["backup", "create"]).output().unwrap());
    assert!(incomplete.contains("Usage: seriatim backup create"), "{incomplete}");
    assert!(command_output("status --help").contains("--endpoint"));
    let completions = command_output("completions fish");
    for word in ["-a \"status\"", "-a \"backup\"", "-a \"create\"", "-l timeout"] {
        assert!(completions.contains(word), "{word}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shortcuts_show_the_status_and_back_up_and_restore_a_ledger() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let directory = tempfile::tempdir().unwrap();
    let (node, root) = (cluster.address(1).to_string(), directory.path().display());
    let succeeds = async |line: String| {
        let output = run(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(output.status.success(), "{line}: {}", stderr_text(&output));
        stdout_text(&output)
    };
    let fields = |json: String| -> Vec<String> {
        serde_json::from_str::<Value>(&json).unwrap().as_object().unwrap().keys().cloned().collect()
    };
    assert_eq!(
        fields(succeeds(format!("--json status --endpoint {node},")).await),
        fields(succeeds(format!("admin status --json --endpoint {node}")).await)
    );
    succeeds(format!("backup create {root}/single --endpoint {node}")).await;
    succeeds(format!("backup verify {root}/single")).await;
    succeeds(format!("backup run {root}/repository --once --endpoint {node}")).await;
    assert_eq!(
        fields(succeeds(format!("backup list {root}/repository --json")).await),
        fields(succeeds(format!("backups list {root}/repository --json")).await)
    );
    let successor = format!("--cluster {TEST_CLUSTER_NAME} --id 9 --advertise 127.0.0.1:1 --data-dir {root}/restored");
    assert!(succeeds(format!("backup restore {root}/repository {successor}")).await.contains("node 9 of ledger"));

    let http = cluster.http_url(1).trim_start_matches("http://").to_owned();
    let validator = key(7).party();
    for option in ["--timeout", "--within"] {
        succeeds(format!("health ready --http {http} {option} 1min")).await;
    }
    for option in ["--timeout", "--patience"] {
        succeeds(format!("admin add-validator {validator} --endpoint {node} {option} 1min")).await;
    }
}
