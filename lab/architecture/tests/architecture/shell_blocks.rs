//! Checks that the manual's shell blocks can be pasted into a Mac's terminal, which runs interactive zsh with BSD
//! tools.

use std::mem::take;

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};

use super::manual::tracked_files;

/// Options that only the GNU version of a program has, or that mean something else in the BSD version.
const GNU_OPTIONS: [(&str, &[&str]); 8] = [
    ("base64", &["-w", "-w0", "--wrap"]),
    ("cp", &["-T", "-t", "--parents", "--reflink"]),
    ("date", &["-d", "--date"]),
    ("find", &["-printf"]),
    ("grep", &["-P", "-oP", "-Po"]),
    ("sed", &["-i", "-Ei", "--in-place"]),
    ("stat", &["-c", "--format"]),
    ("xargs", &["-d", "--delimiter"]),
];
/// Commands that are not available on macOS or in zsh.
const MISSING_COMMANDS: [&str; 7] = ["mapfile", "nproc", "readarray", "sha256sum", "shuf", "tac", "timeout"];

/// Splits shell code into simple commands. Quoted and escaped characters become `_`, so only the shell's own syntax
/// remains.
fn split_commands(code: &str) -> Vec<String> {
    // This stack saves the enclosing command and its open quote at each opening parenthesis.
    let mut enclosing = Vec::new();
    let (mut commands, mut command, mut quote) = (Vec::new(), String::new(), None);
    let mut letters = code.chars().peekable();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (Some(open), _) if letter == open => quote = None,
            (None | Some('"'), '\\') => command.push(if letters.next() == Some('\n') { ' ' } else { '_' }),
            (None | Some('"'), '$') if letters.next_if_eq(&'(').is_some() => {
                enclosing.push((take(&mut command) + "_", quote.take()));
            }
            (Some(_), _) => command.push('_'),
            (None, '\'' | '"') => quote = Some(letter),
            (None, '(') => enclosing.push((take(&mut command), None)),
            (None, ')') => {
                commands.push(take(&mut command));
                (command, quote) = enclosing.pop().unwrap_or_default();
            }
            (None, '\n' | ';' | '|' | '&') => commands.push(take(&mut command)),
            (None, _) => command.push(letter),
        }
    }
    commands.push(command);
    commands
}

/// Removes the text of here-documents, which the shell does not interpret as commands.
fn without_here_documents(block: &str) -> String {
    let (mut code, mut lines) = (String::new(), block.lines());
    while let Some(line) = lines.next() {
        code += line;
        code.push('\n');
        let marker = line.split_once("<<").and_then(|(_, rest)| rest.split_whitespace().next());
        if let Some(marker) = marker.filter(|marker| !marker.starts_with('<')) {
            lines.find(|line| line.trim() == marker.trim_matches(['-', '\'', '"']));
        }
    }
    code
}

fn paste_has_operand(arguments: &[&str]) -> bool {
    let mut arguments = arguments.iter().take_while(|word| !word.starts_with(['<', '>']));
    while let Some(word) = arguments.next() {
        match *word {
            "-d" | "-sd" => _ = arguments.next(),
            _ if *word == "-" || !word.starts_with('-') => return true,
            _ => {}
        }
    }
    false
}

fn portability_problem(command: &str) -> Option<String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    if words.iter().any(|word| word.starts_with('#')) {
        return Some("zsh passes a comment as arguments: move it into the text".to_owned());
    }
    if words.iter().any(|word| !word.contains('$') && !word.starts_with('[') && word.contains(['?', '['])) {
        return Some("zsh fails on a pattern that matches no file: quote `?` and `[`".to_owned());
    }
    let is_prefix = |word: &str| word.contains('=') || ["{", "!", "do", "else", "if", "sudo", "then"].contains(&word);
    let (program, arguments) = words[words.iter().position(|word| !is_prefix(word))?..].split_first()?;
    if *program == "paste" && !paste_has_operand(arguments) {
        return Some("BSD paste needs an operand: add `-`".to_owned());
    }
    if MISSING_COMMANDS.contains(program) {
        return Some(format!("macOS has no `{program}`"));
    }
    let (_, options) = GNU_OPTIONS.iter().find(|(name, _)| name == program)?;
    let option = arguments.iter().find(|word| options.iter().any(|option| word.split('=').next() == Some(option)))?;
    Some(format!("`{program} {option}` works only with GNU tools"))
}

/// Returns a message for each command in a Markdown page's shell blocks that would fail on macOS.
fn portability_problems(page: &str) -> Vec<String> {
    let (mut found, mut events) = (Vec::new(), Parser::new(page));
    while let Some(event) = events.next() {
        let Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) = event else { continue };
        if !["sh", "bash", "shell", "zsh"].contains(&&*language) {
            continue;
        }
        let text = |event| if let Event::Text(text) = event { Some(text.into_string()) } else { None };
        let block: String = events.by_ref().map_while(text).collect();
        for command in split_commands(&without_here_documents(&block)) {
            found.extend(portability_problem(&command).map(|problem| format!("{}: {problem}", command.trim())));
        }
    }
    found
}

#[test]
fn commands_that_fail_on_a_mac_are_detected() {
    let count = |code: &str| portability_problems(&format!("```sh\n{code}\n```\n")).len();
    for wrong in [
        "./demo  # starts three nodes",
        "# a comment\nls",
        "keys=$(cat *.pub | paste -sd,)",
        "echo \"$(ls | paste -s -d ,)\"",
        "ls | paste -sd, >list",
        "sudo sed -i 's/a/b/' file",
        "TZ=UTC date --date=yesterday",
        "for file in a b; do sha256sum $file; done",
        "curl http://node/v1/holdings?limit=1",
        "helm install --set nodes[0]=a",
        "cat <<EOF\ntext\nEOF\nls # after a here-document",
    ] {
        assert_eq!(count(wrong), 1, "{wrong}");
    }
    for right in [
        "echo '# text' \"# text\" \\# a#b $# ${name#prefix} $?",
        "keys=$(cat *.pub | paste -sd, -)",
        "paste -d , left right",
        "sed -i.bak 's/a/b/' file",
        "curl \"http://node/$(echo v1)/holdings?limit=1\" \\\n  --max-time 1",
        "[ -f file ] && kubectl wait --timeout=1m",
        "cat >file <<'EOF'\n# the file's comment\nEOF",
    ] {
        assert_eq!(count(right), 0, "{right}");
    }
    assert_eq!(portability_problems("```toml\n# a comment\n```\n"), Vec::<String>::new());
    assert_eq!(portability_problems("1. Run:\n\n   ```sh\n   ls\n   ls # indented\n   ```\n").len(), 1);
}

#[test]
fn every_shell_block_works_in_zsh_with_bsd_tools() {
    let mut found = Vec::new();
    for (path, page) in tracked_files("*.md") {
        found.extend(portability_problems(&page).iter().map(|problem| format!("{}: {problem}", path.display())));
    }
    assert!(found.is_empty(), "{found:#?}");
}
