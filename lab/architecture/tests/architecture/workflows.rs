//! Checks that the GitHub workflows call only tested scripts, and run every part listed in each script's `PARTS` array.
//! Tests cannot run the workflows themselves.

use std::fs;

use super::workspace_root;

fn read_repository_file(file: &str) -> String {
    fs::read_to_string(workspace_root().join(file)).unwrap()
}

/// Returns the sorted names in a CI script's `PARTS` array, which lists the steps that can run separately.
fn parts_of_script(script: &str) -> Vec<String> {
    let text = read_repository_file(script);
    let declared = text.lines().find_map(|line| line.strip_prefix("PARTS=(")?.strip_suffix(')')).unwrap();
    sorted_names(declared.split(' '))
}

/// Returns the sorted names listed under `parts:` in a GitHub workflow's job matrix.
fn parts_of_workflow(workflow: &str) -> Vec<String> {
    let text = read_repository_file(workflow);
    let rows = text.lines().map(str::trim).skip_while(|line| *line != "parts:").skip(1);
    sorted_names(rows.map_while(|row| row.strip_prefix("- ")).flat_map(|row| row.split(' ')))
}

fn sorted_names<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort();
    names
}

#[test]
fn the_ci_and_nightly_workflows_run_every_part_of_their_scripts_once() {
    assert_eq!(parts_of_workflow(".github/workflows/ci.yml"), parts_of_script(".ci/run"));
    assert_eq!(parts_of_workflow(".github/workflows/nightly.yml"), parts_of_script("scripts/nightly"));
}

#[test]
fn the_release_workflow_runs_every_part_of_the_release_script_and_then_publishes() {
    let workflow = read_repository_file(".github/workflows/release.yml");
    let commands: Vec<&str> = workflow.lines().filter_map(|line| Some(line.split_once(" run: ")?.1)).collect();
    let expected = ["${{ matrix.part }}", "checksums"].map(|part| format!("scripts/build-release target/dist {part}"));
    assert_eq!(commands, [&expected[0], &expected[1], "|"], "the last command publishes the files");
    let built = workflow.lines().filter_map(|line| line.split_once("{part: ")?.1.split(',').next());
    assert_eq!(sorted_names(built.chain(["checksums"])), parts_of_script("scripts/build-release"));
    assert!(read_repository_file("scripts/ci.sh").contains("scripts/build-release \"$0\"\n"));
}

#[test]
fn a_release_needs_ci_and_no_action_has_write_access() {
    let workflow = read_repository_file(".github/workflows/release.yml");
    let (earlier_jobs, publish) = workflow.split_once("\n  publish:\n").unwrap();
    assert!(earlier_jobs.contains("  ci:\n    uses: ./.github/workflows/ci.yml\n\n  build:\n    needs: ci\n"));
    assert!(earlier_jobs.contains("  checksums:\n    needs: build\n") && publish.contains("needs: checksums"));
    assert!(!earlier_jobs.contains(": write") && !publish.contains("uses:"));
}
