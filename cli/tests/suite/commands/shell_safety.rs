//! Checks that commands in help texts and messages can be pasted into a shell, and that oversized input is refused.

use std::process::Command;

use clap::error::{ContextKind, ErrorKind};

use super::basics::{stderr_text, stdout_text};
use super::wallet_keys::WalletShell;

/// Runs `line` in a shell, and returns the arguments of each `seriatim` invocation. `seriatim` is replaced by a stub,
/// and `PATH` is cleared so that no other command is found.
fn expand_shell_arguments(line: &str) -> Vec<Vec<String>> {
    let directory = tempfile::tempdir().unwrap();
    let script = format!(
        "PATH=/none; exec 3>&1 >/dev/null; seriatim() {{ printf '%s\\0' seriatim \"$@\" >&3; echo >&3; echo KEY; }}\n{line}"
    );
    let output = Command::new("bash").args(["-c", &script]).current_dir(&directory).output().unwrap();
    assert_ne!(output.status.code(), Some(2), "{line}: {}", stderr_text(&output));
    stdout_text(&output).lines().map(|call| call.split_terminator('\0').map(str::to_owned).collect()).collect()
}

/// Returns the parse error of an invalid command. A placeholder, such as `KEY` or `67dc93…`, may stand for any value.
fn parse_error(tree: &mut clap::Command, arguments: &[String]) -> Option<String> {
    let error = tree.try_get_matches_from_mut(arguments).err()?;
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();
    let is_placeholder = value.contains(|it: char| it == '…' || it.is_ascii_uppercase());
    (!is_placeholder && error.kind() != ErrorKind::DisplayHelp).then(|| format!("{arguments:?}: {error}"))
}

#[test]
fn every_example_in_every_help_text_is_a_valid_command() {
    let mut tree = seriatim::cli::command_tree();
    let (mut pending, mut faults, mut count) = (vec![tree.clone()], Vec::new(), 0);
    while let Some(command) = pending.pop() {
        pending.extend(command.get_subcommands().cloned());
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default().replace("\\\n", "");
        for line in help.lines().filter(|line| line.trim_start().starts_with("seriatim ")) {
            // Strip any output redirection, because it could write outside the test's directory.
            for arguments in expand_shell_arguments(line.split(" >").next().unwrap()) {
                faults.extend(parse_error(&mut tree, &arguments));
                count += 1;
            }
        }
    }
    assert!(faults.is_empty() && count > 80, "{count} examples: {}", faults.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn printed_commands_quote_file_names_with_special_characters() {
    const SPECIAL_FILE_NAME: &str = "odd $name; (1) & \"2\" *";
    let ((_cluster, mut shell), mut tree) = (WalletShell::with_funded_parties().await, seriatim::cli::command_tree());
    shell.environment.extend([("ODD", format!("{SPECIAL_FILE_NAME}'s")), ("PLAINER", SPECIAL_FILE_NAME.to_owned())]);
    for line in [
        r#"seriatim wallet --key "$ODD.key" balance"#,
        r#"w alice policy set --admin "$ODD.key""#,
        r#"w alice transfer bob 1 CASH --prepare "$ODD.request""#,
        r#"sign() { w $1 request sign "$ODD.request" --yes; }; sign bob; sign alice"#,
        r#"w alice offer bob 1 CASH 1 BOND@bob -o o && w bob countersign o -o "$ODD.swap" --expect alice 1 BOND 1 CASH@alice"#,
        r#"seriatim backup create "$ODD.backup""#,
        &format!(
            r#"seriatim backup restore "$ODD.backup" --cluster {} --id 9 --advertise a:1 --data-dir "$ODD.node""#,
            super::support::TEST_CLUSTER_NAME
        ),
        r#"seriatim admin appoint-governors $(seriatim key --governor g.key) --required 1 --prepare "$ODD.change""#,
        r#"seriatim admin sign "$ODD.change" --key-file g.key"#,
        r#"seriatim init "$PLAINER" --platform compose --no-tls --no-governors --no-backups"#,
    ] {
        let printed = shell.run(line).1;
        let commands = printed.split(['\n', '`']).filter_map(|part| Some(&part[part.find("seriatim ")?..]));
        let commands: Vec<_> =
            commands.filter(|command| command.contains("odd")).flat_map(expand_shell_arguments).collect();
        assert!(!commands.is_empty(), "{line}: {printed}");
        for arguments in commands {
            assert!(arguments.iter().any(|argument| argument.contains(SPECIAL_FILE_NAME)), "{printed}");
            assert_eq!(parse_error(&mut tree, &arguments), None);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_input_and_wrong_ports_are_explained() {
    let (cluster, shell) = WalletShell::with_funded_parties().await;
    shell.assert_script(&format!(
        "mkdir venue && ln -s /dev/zero venue/deployment.toml && seriatim init venue !> limit of 32 MiB
        w alice balance --address-book /dev/zero !> limit of 32 MiB
        umask 077 && truncate -s 1G huge.key && w huge balance !> limit of 32 MiB
        seriatim doctor --timeout 9999999999999999999 !> at most a million years
        seriatim status --endpoint {} !> not its HTTP port",
        cluster.http_url(1)
    ));
}
