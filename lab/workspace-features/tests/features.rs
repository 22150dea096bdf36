//! Checks that this package enables every third-party feature that the workspace uses. A missing feature would make
//! Cargo compile a library twice.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::process::Command;

/// A third-party library with its version, and its enabled features.
type Library = (String, BTreeSet<String>);

/// Returns the third-party libraries that `cargo tree` lists for the selected packages and dependency kinds.
fn libraries(selection: &str, edges: &str) -> BTreeSet<Library> {
    let tree = ["tree", "--locked", "--prefix", "none", "--format", "{p}|{f}", selection, "--edges", edges];
    let output = Command::new(env!("CARGO")).args(tree).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout).unwrap();
    // Skip the workspace's own crates, which `cargo tree` prints with their directory path.
    let lines = printed.lines().filter(|line| !line.contains("(/"));
    let libraries = lines.filter_map(|line| line.trim_end_matches(" (*)").split_once('|'));
    libraries
        .map(|(name, features)| (name.to_owned(), features.split_terminator(',').map(str::to_owned).collect()))
        .collect()
}

#[test]
fn this_package_enables_every_library_feature_that_the_workspace_uses() {
    // Only the Python package uses PyO3, which `./demo` must not compile.
    let is_pyo3 = |(name, _): &&Library| name.starts_with("pyo3") || name.starts_with("target-lexicon ");
    // Libraries are compiled separately for build scripts. The first iteration excludes build dependencies, so that
    // they cannot hide a missing feature.
    for (package_edges, all_edges) in [("normal", "normal,dev"), ("normal,build", "normal,build,dev")] {
        let enabled = libraries("--package=workspace-features", package_edges);
        assert_eq!(enabled.iter().find(is_pyo3), None);
        let is_enabled = |(name, features): &&Library| {
            features.is_empty() || enabled.iter().any(|it| it.0 == *name && it.1.is_superset(features))
        };
        let all = libraries("--workspace", all_edges);
        let missing: Vec<&Library> = all.iter().filter(|library| !is_pyo3(library) && !is_enabled(library)).collect();
        assert!(missing.is_empty(), "add to lab/workspace-features/Cargo.toml: {missing:#?}");
    }
}
