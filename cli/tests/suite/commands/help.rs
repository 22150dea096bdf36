//! Tests of the help output and of the `status` and `backup` shortcuts.

use serde_json::Value;

use super::basics::{errors, run, seriatim, text};
use super::support::{CLUSTER, TestCluster, commit_something, key};

fn printed(line: &str) -> String {
    let done = seriatim(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    assert!(done.status.success(), "{line}: {}", errors(&done));
    text(&done)
}

/// The first word of each entry and heading, read as scripts read them: from the indented lines after `Commands:`.
fn listed(help: &str) -> Vec<&str> {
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
        let help = printed(line);
        let names = listed(&help);
        assert!(names.starts_with(&first) && names.contains(&member) && names.ends_with(&["help"]), "{help}");
        assert!(!names.contains(&"copy-secrets") && help.contains("\nOptions:\n"), "{help}");
    }
}

#[test]
fn the_help_command_prints_the_same_as_the_option() {
    assert_eq!(printed("help"), printed("--help"));
    for command in ["admin", "admin join", "wallet policy set", "status", "backup", "backup create"] {
        assert_eq!(printed(&format!("help {command}")), printed(&format!("{command} --help")), "{command}");
    }
    assert_eq!(printed("admin help join"), printed("admin join --help"));
    let unknown = seriatim(&["help", "nonsense"]).output().unwrap();
    assert!(unknown.status.code() == Some(2) && errors(&unknown).contains("nonsense"), "{}", errors(&unknown));
}

#[test]
fn shortcuts_have_their_own_usage_and_completions() {
    let incomplete = errors(&seriatim(&["backup", "create"]).output().unwrap());
    assert!(incomplete.contains("Usage: seriatim backup create"), "{incomplete}");
    assert!(printed("status --help").contains("--endpoint"));
    let completions = printed("completions fish");
    for word in ["-a \"status\"", "-a \"backup\"", "-a \"create\"", "-l timeout"] {
        assert!(completions.contains(word), "{word}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shortcuts_show_the_status_and_back_up_and_restore_a_ledger() {
    let cluster = TestCluster::start(1).await;
    commit_something(&cluster.client()).await;
    let directory = tempfile::tempdir().unwrap();
    let (node, root) = (cluster.address(1).to_string(), directory.path().display());
    let succeeds = async |line: String| {
        let done = run(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(done.status.success(), "{line}: {}", errors(&done));
        text(&done)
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
    let successor = format!("--cluster {CLUSTER} --id 9 --advertise 127.0.0.1:1 --data-dir {root}/restored");
    assert!(succeeds(format!("backup restore {root}/repository {successor}")).await.contains("node 9 of ledger"));

    let http = cluster.http(1).trim_start_matches("http://").to_owned();
    let validator = key(7).party();
    for option in ["--timeout", "--within"] {
        succeeds(format!("health ready --http {http} {option} 1min")).await;
    }
    for option in ["--timeout", "--patience"] {
        succeeds(format!("admin add-validator {validator} --endpoint {node} {option} 1min")).await;
    }
}
