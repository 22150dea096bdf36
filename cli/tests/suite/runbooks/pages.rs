//! Checks that every command of a runbook is run by a test.

use std::fs;
use std::path::{Path, PathBuf};

use super::runner::{commands_of, sections_of};

const TESTS_DIRECTORY: &str = "tests/suite/runbooks";
const RUNBOOKS_DIRECTORY: &str = "../docs/runbooks";

/// Returns the path and content of each file in a directory that has the given extension.
fn read_files(directory: &str, file_extension: &str) -> Vec<(PathBuf, String)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.extension().is_some_and(|extension| extension == file_extension));
    paths.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

fn file_name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

/// Whether a test file includes a runbook and asserts that every command of the given section ran.
fn runs_section(source: &str, page: &str, title: &str) -> bool {
    let has_line = |expected: &str| source.lines().any(|line| line == expected);
    let mut lists = source.split("\nconst ").filter_map(|constant| constant.split(';').next()?.split_once(':'));
    let is_listed = lists.any(|(name, titles)| {
        has_line(&format!("    runner.assert_all_ran_in({name});")) && titles.contains(&format!("\"{title}\""))
    });
    source.contains(&format!("const PAGE: &str = include_str!(\"../../../../docs/runbooks/{page}\");"))
        && (has_line("    runner.assert_all_ran();") || is_listed)
}

#[test]
fn every_section_has_a_test_that_runs_all_of_its_commands() {
    let (pages, mut sources) = (read_files(RUNBOOKS_DIRECTORY, "md"), read_files(TESTS_DIRECTORY, "rs"));
    let module_declarations =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(TESTS_DIRECTORY).with_extension("rs")).unwrap();
    // Ignore source files that are not declared as modules, because their tests never run.
    sources.retain(|(path, _)| {
        module_declarations.lines().any(|line| line == format!("mod {};", file_name(path).replace(".rs", "")))
    });
    for (path, page) in &pages {
        assert!(!commands_of(page).is_empty(), "{} has no commands", file_name(path));
        for (title, _) in sections_of(page).filter(|(_, text)| !commands_of(text).is_empty()) {
            let is_run = sources.iter().any(|(_, source)| runs_section(source, file_name(path), title));
            assert!(is_run, "no test runs \"{title}\" of {}", file_name(path));
        }
    }
    assert!(!pages.is_empty(), "no runbooks were found");
}

/// Checks that every runbook command is in an `sh` code block, because the runbook tests read no other blocks.
#[test]
fn every_runbook_command_is_in_a_shell_block() {
    for (path, page) in read_files(RUNBOOKS_DIRECTORY, "md") {
        let page_name = file_name(&path);
        for fence in page.lines().filter(|line| line.trim_start().starts_with("```")) {
            assert!(["```sh", "```"].contains(&fence), "{page_name}: {fence}");
        }
        assert_eq!(page.lines().filter(|line| line.starts_with("```")).count() % 2, 0, "{page_name}: an open fence");
        let commands = commands_of(&page);
        for command in &commands {
            assert!(command.starts_with("seriatim ") || command.starts_with("curl -fsS "), "{page_name}: {command}");
        }
        let outside = page.lines().filter(|line| line.starts_with("seriatim ") && !commands.contains(line));
        assert_eq!(outside.collect::<Vec<_>>(), Vec::<&str>::new(), "{page_name}");
    }
}
