//! Runs the quickstart exactly as printed, one shell per terminal.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

/// The time to wait for a line of output, which is longer than any quickstart step takes.
const LINE_TIMEOUT: Duration = Duration::from_secs(90);
/// The text that the test shell echoes after each command line, to signal that the command has finished.
const LINE_DONE_MARKER: &str = "done-with-a-line";

/// Returns the lines of each `sh` code block in a Markdown document, in order.
fn shell_blocks(page: &str) -> Vec<Vec<&str>> {
    let mut blocks = Vec::new();
    let mut lines = page.lines();
    while let Some(fence) = lines.by_ref().find(|line| line.starts_with("```")) {
        let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
        if fence == "```sh" {
            blocks.push(block);
        }
    }
    blocks
}

/// Asserts that the output has the lines of a manual's excerpt, in order. In the excerpt, `…` matches any text.
fn assert_shows(output: &str, excerpt: &str) {
    let mut lines = output.lines();
    for expected in excerpt.lines() {
        let matches = |line: &str| {
            expected.split('…').try_fold(line, |rest, piece| Some(rest.split_once(piece.trim())?.1)).is_some()
        };
        assert!(matches("") || lines.any(matches), "no line like {expected:?} in:\n{output}");
    }
}

/// A shell that the test types into, with all processes that it starts.
struct Terminal {
    shell: Child,
    stdin: ChildStdin,
    output_lines: Receiver<String>,
}

impl Terminal {
    fn open(directory: &Path, environment: &[(&str, String)]) -> Self {
        use std::os::unix::process::CommandExt as _;
        let installed = Path::new(env!("CARGO_BIN_EXE_seriatim")).parent().unwrap();
        let mut shell = Command::new("bash")
            .current_dir(directory)
            .env("PATH", format!("{}:{}", installed.display(), std::env::var("PATH").unwrap()))
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (output_text, output_lines) = channel();
        let output = BufReader::new(shell.stdout.take().unwrap());
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| output_text.send(line)));
        Self { stdin: shell.stdin.take().unwrap(), shell, output_lines }
    }

    fn type_line(&mut self, line: &str) {
        writeln!(self.stdin, "{line}").unwrap();
    }

    /// Reads the output up to a line that contains `words`.
    fn read_until(&self, words: &str) -> Vec<String> {
        let mut output_text = Vec::new();
        while !output_text.last().is_some_and(|line: &String| line.contains(words)) {
            let line = self.output_lines.recv_timeout(LINE_TIMEOUT);
            output_text.push(line.unwrap_or_else(|_| panic!("no output contained {words} after {output_text:?}")));
        }
        output_text
    }

    /// Types a line that must succeed. Returns its output.
    fn run_line(&mut self, line: &str) -> String {
        self.type_line(line);
        self.type_line(&format!("echo; echo {LINE_DONE_MARKER} $?"));
        let mut output_text = self.read_until(LINE_DONE_MARKER);
        assert_eq!(output_text.pop().unwrap(), format!("{LINE_DONE_MARKER} 0"), "{line}: {output_text:?}");
        output_text.join("\n")
    }

    /// Sends Ctrl-C to everything that runs in the terminal. The running command must exit successfully.
    fn interrupt(mut self) {
        kill_process_group(Pid::from_child(&self.shell), Signal::INT).unwrap();
        self.type_line("echo ended with $?");
        assert_eq!(self.read_until("ended with").pop().unwrap(), "ended with 0");
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Terminate the shell's whole process group, so that a failed test leaves no processes behind.
        kill_process_group(Pid::from_child(&self.shell), Signal::TERM).unwrap_or_default();
        drop(self.shell.wait());
    }
}

#[test]
#[ignore = "needs curl"]
fn the_quickstart_commands_work_as_printed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let page = fs::read_to_string(root.join("docs/getting-started/quickstart.md")).unwrap();
    // Each step has its commands, and the output that follows them.
    let steps: Vec<(&str, &str)> = (page.split("```sh\n").skip(1))
        .filter_map(|rest| rest.split_once("```"))
        .map(|(commands, rest)| {
            (commands, rest.split("```text\n").nth(1).and_then(|it| it.split("```").next()).unwrap_or(""))
        })
        .collect();
    let directory = tempfile::tempdir().unwrap();
    let mut first = Terminal::open(directory.path(), &[]);
    first.type_line(steps[0].0.trim());
    let output_text = first.read_until("try: seriatim verify ledger");
    assert_shows(&output_text.join("\n"), steps[0].1);
    let addresses = output_text.iter().filter(|line| line.starts_with("node "));
    let addresses: Vec<_> = addresses.filter_map(|line| line.split_once(" gRPC ")?.1.split(' ').next()).collect();
    let addresses = addresses.join(",");
    // If another cluster occupies a default port, set the endpoint explicitly, so that the commands reach this test's
    // cluster.
    let is_default =
        addresses == "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403" && TcpListener::bind("127.0.0.1:7400").is_ok();
    let environment = if is_default { vec![] } else { vec![("SERIATIM_ENDPOINTS", addresses)] };

    let mut second = Terminal::open(directory.path(), &environment);
    let mut printed = String::new();
    for (commands, expected) in &steps[1..] {
        let leader = printed.lines().find(|line| line.contains(" leader ")).and_then(|line| line.split(' ').next());
        let leader = leader.and_then(|id| output_text.iter().find(|line| line.starts_with(&format!("node {id} "))));
        let commands = commands.replace("PROCESS", leader.and_then(|line| line.rsplit(' ').next()).unwrap_or_default());
        printed = second.run_line(&format!("{{ {commands}}} 2>&1"));
        assert_shows(&printed, expected);
    }
    assert!(second.run_line("seriatim proof show 2>&1").contains("Z3 proved"));
    assert!(
        second
            .run_line("bob propose alice 1.00 USD 1 GOLD@alice 2>&1 | tee typo")
            .contains("GOLD@alice has never been issued")
    );
    second.run_line("bob withdraw $(awk '/^terms/ { print $2 }' typo)");
    for (mistake, expected) in [
        ("alice accept TRADE-1", "`seriatim wallet proposals` lists"),
        ("alice submit offer.txt", "must `countersign` first"),
        ("seriatim status --cluster other", "DoubtfulAnswer: …: the node serves ledger \"dev\""),
    ] {
        let error = second.run_line(&format!("! {mistake} 2>&1"));
        assert_shows(error.split("connection refused").next().unwrap(), expected);
    }
    // The desk example in the manual uses the same Alice and Bob.
    let ready = "coproc seriatim desk --http-listen 127.0.0.1:0 --ready-json --attached; read -r READY <&${COPROC[0]}";
    second.run_line(ready);
    second.run_line(r#"DESK=http://$(sed -E 's/.*"http":"([^"]*)".*/\1/' <<< "$READY")"#);
    second.run_line("export no_proxy=127.0.0.1");
    let manual = fs::read_to_string(root.join("docs/desk/overview.md")).unwrap();
    let swap =
        self::shell_blocks(&manual).into_iter().find(|block| block.contains(&"desk parties/bob/balances")).unwrap();
    let balances = second.run_line(&swap.join("\n"));
    assert!(balances.contains(r#""free":"2027.00 USD""#), "{balances}");
    second.run_line("kill $COPROC_PID; wait");
    // Run the command that `seriatim dev` suggests for verifying the whole ledger.
    let verify = output_text.last().unwrap().strip_prefix("try: ").unwrap();
    let verified = second.run_line(verify);
    assert!(verified.contains("attested"), "{verified}");
    drop(second);
    first.interrupt();
}

/// Checks that every shell block in the README is either run by CI, or is an excerpt from a deployment guide that has
/// its own test.
#[test]
fn every_block_of_the_readme_is_tested() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let read = |file: &str| fs::read_to_string(root.join(file)).unwrap();
    let (page, ci) = (read("README.md"), read("scripts/ci.sh") + &read("scripts/check-installs"));
    let guides = read("deploy/compose/README.md") + &read("deploy/kubernetes/README.md");
    for block in shell_blocks(&page) {
        let is_excerpt = shell_blocks(&guides).iter().any(|original| {
            let mut commands = original.iter().map(|line| line.split(" #").next().unwrap().trim_end());
            block.iter().all(|line| commands.any(|command| command == *line))
        });
        let ci_runs = ci.lines().filter_map(|line| line.trim().strip_prefix("typed README.md '")?.split('\'').next());
        let ci_runs = ci_runs.filter(|words| block.iter().any(|line| line.contains(words))).count();
        assert!(is_excerpt || ci_runs == 1, "{block:?}");
    }
}
