//! Compares ARCHITECTURE.md with the code: its crate table must match what Cargo builds.
#![expect(clippy::unwrap_used, reason = "tests")]

mod manual;
mod scripts;
mod shell_blocks;
mod tiers;
mod workflows;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

type CrateDependencies = BTreeMap<String, BTreeSet<String>>;

fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

fn run_cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO")).args(arguments).current_dir(workspace_root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Parses the dependencies from the crate table, whose rows are
/// `| [name](directory/) | sentence | uses | must not know |`.
fn documented_dependencies() -> CrateDependencies {
    let map = std::fs::read_to_string(workspace_root().join("ARCHITECTURE.md")).unwrap();
    let rows = map.lines().filter(|line| line.starts_with("| ["));
    rows.map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let name = cells[1].trim_start_matches('[').split(']').next().unwrap().to_owned();
        let directory = cells[1].split(['(', ')']).nth(1).unwrap();
        let manifest = std::fs::read_to_string(workspace_root().join(directory).join("Cargo.toml")).unwrap();
        assert!(manifest.contains(&format!("name = \"{name}\"")), "the directory of another crate: {row}");
        assert!(cells.len() >= 5 && !cells[2].is_empty() && !cells[4].is_empty(), "incomplete row: {row}");
        let uses = cells[3].split(',').map(str::trim).filter(|word| !word.is_empty()).map(str::to_owned);
        (name, uses.collect())
    })
    .collect()
}

/// Returns each crate's dependencies on other workspace crates, excluding test dependencies.
fn actual_dependencies() -> CrateDependencies {
    let metadata = run_cargo(&["metadata", "--format-version", "1", "--no-deps", "--offline"]);
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let name = |value: &serde_json::Value| value["name"].as_str().unwrap().to_owned();
    let workspace_crates: BTreeSet<String> = packages.iter().map(name).collect();
    let uses = |package: &serde_json::Value| {
        let dependencies = package["dependencies"].as_array().unwrap().iter();
        let normal = dependencies.filter(|dependency| dependency["kind"].is_null());
        normal.map(name).filter(|name| workspace_crates.contains(name)).collect()
    };
    packages.iter().map(|package| (name(package), uses(package))).collect()
}

#[test]
fn the_crate_table_matches_the_cargo_dependencies() {
    assert_eq!(documented_dependencies(), actual_dependencies());
}

#[test]
fn the_shared_libraries_depend_only_on_each_other_and_the_ledger_crate() {
    let uses = actual_dependencies();
    let is_shared = |name: &String| workspace_root().join("crates").join(name).is_dir();
    let shared: Vec<_> = uses.iter().filter(|(name, _)| is_shared(name)).collect();
    assert!(shared.len() > 10, "{shared:?}");
    for (name, used) in shared {
        let outside: Vec<_> = used.iter().filter(|used| !is_shared(used) && *used != "ledger").collect();
        assert!(outside.is_empty(), "{name} depends on {outside:?}, so it does not belong in crates/");
    }
}

#[test]
fn these_tests_build_no_other_crate_of_the_workspace() {
    let tree = run_cargo(&["tree", "--locked", "--prefix", "none", "--package", "architecture"]);
    // Count the workspace crates, which `cargo tree` prints with their directory in parentheses.
    assert_eq!(tree.lines().filter(|line| line.contains("(/")).count(), 1, "{tree}");
}

/// Each crate has at most one integration test binary, because every such binary links the whole system. A target with
/// `test = false` must contain no tests, because they would never run.
#[test]
fn a_crate_has_one_integration_test_binary_and_no_disabled_unit_tests() {
    fn has_tests(path: &Path) -> bool {
        match std::fs::read_dir(path) {
            Ok(entries) => entries.map(Result::unwrap).any(|entry| has_tests(&entry.path())),
            Err(_) => std::fs::read_to_string(path).is_ok_and(|text| text.contains("#[cfg(test)]")),
        }
    }
    let metadata = run_cargo(&["metadata", "--format-version", "1", "--no-deps", "--offline"]);
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    for package in metadata["packages"].as_array().unwrap() {
        let (name, targets) = (&package["name"], package["targets"].as_array().unwrap());
        assert!(targets.iter().filter(|target| target["kind"][0] == "test").count() <= 1, "{name}");
        for target in targets.iter().filter(|target| target["test"] == false) {
            let file = Path::new(target["src_path"].as_str().unwrap());
            let sources = if target["kind"][0] == "lib" { file.parent().unwrap() } else { file };
            assert!(!has_tests(sources), "{name} has `test = false`, and tests in {}", sources.display());
        }
    }
}

/// The test harness depends on the product, never the reverse. The released binary therefore contains no fault
/// injection, no injected bugs and no clock that tests can step, and it builds without special flags.
#[test]
fn the_product_contains_no_test_harness_code() {
    let tree = |package| {
        let arguments = ["tree", "--locked", "--edges", "normal", "--prefix", "none", "--package", package];
        let packages = run_cargo(&[&arguments[..], &["--format", "{p}|{f}"]].concat());
        let packages = packages.lines().map(|line| line.trim_end_matches(" (*)").split_once('|').unwrap());
        let package = |(name, features): (&str, &str)| {
            (
                name.split(' ').next().unwrap().to_owned(),
                features.split(',').map(str::to_owned).collect::<BTreeSet<_>>(),
            )
        };
        packages.map(package).collect::<BTreeMap<_, _>>()
    };
    let harness_crates = ["seriatim-lab", "chaos-tests", "criterion", "bitcoin", "proptest", "tempfile"];
    let product = tree("seriatim");
    let found: Vec<_> = harness_crates.iter().filter(|name| product.contains_key(**name)).collect();
    assert!(found.is_empty(), "the product builds {found:?}");
    assert!(!product["tokio"].contains("test-util"), "{:?}", product["tokio"]);
    assert!(!product["injected-bugs"].contains("injected-bugs"), "{:?}", product["injected-bugs"]);
    // Check that the test harness does use these crates, so that a renamed crate cannot make the check above succeed
    // trivially.
    let harness_tree = tree("seriatim-lab");
    assert!(
        harness_crates[..4].iter().all(|name| harness_tree.contains_key(*name))
            && harness_tree["tokio"].contains("test-util")
    );
    // nodes and client applications do not depend on each other
    assert!(!tree("node").contains_key("client"));
    assert!(!tree("seriatim-client").contains_key("node"));
}

#[test]
fn the_paths_in_the_architecture_and_contributing_guides_exist() {
    for page in
        ["ARCHITECTURE.md", "CONTRIBUTING.md", "docs/contributing/recipes.md", "docs/contributing/test-harness.md"]
    {
        let text = std::fs::read_to_string(workspace_root().join(page)).unwrap();
        let quoted = text.split('`').skip(1).step_by(2);
        let paths = quoted.filter(|text| text.contains('/') && !text.contains(['{', ' ', ':', '*', '>']));
        // Skip `log/`, which is a path in a node's data directory and not in the repository.
        let missing: Vec<&str> =
            paths.filter(|path| *path != "log/" && !workspace_root().join(path).exists()).collect();
        assert!(missing.is_empty(), "in {page}, not in the tree: {missing:?}");
    }
}

/// Returns the name and source file of each test that a documentation page cites in the form `` `name` in `path` ``.
fn tests_cited_in_page(page: &str) -> Vec<(String, String)> {
    let text = std::fs::read_to_string(workspace_root().join(page)).unwrap();
    let parts: Vec<&str> = text.split('`').collect();
    let is_name = |text: &str| text.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
    let mut found = Vec::new();
    // Collect test names until a path follows, because a comma-separated list of tests shares one source file.
    let mut pending_names = Vec::new();
    // After splitting at backticks, the odd indices are code spans and the even indices are the text between them.
    for (index, name) in parts.iter().enumerate().skip(1).step_by(2).filter(|(_, name)| is_name(name)) {
        pending_names.push((*name).to_owned());
        match (parts.get(index + 1), parts.get(index + 2)) {
            (Some(&", "), Some(next)) if is_name(next) => {}
            (Some(&" in "), Some(file)) if file.ends_with(".rs") => {
                found.extend(pending_names.drain(..).map(|test| (test, (*file).to_owned())));
            }
            _ => pending_names.clear(),
        }
    }
    found
}

/// Returns whether `source` defines `test` as a test that runs. An `#[ignore]` test qualifies only if it declares a
/// test tier that `./test` runs.
fn is_test_run(source: &str, test: &str) -> bool {
    let Some((before, _)) = source.split_once(&format!("fn {test}(")) else { return false };
    // Collect the test's attribute lines by scanning upwards to an empty line or the end of the previous item.
    let above = before.rsplit('\n').skip(1).map(str::trim).filter(|line| !line.starts_with("//"));
    let attributes = above.take_while(|line| !line.is_empty() && !line.ends_with(['{', '}', ';']));
    let attributes = attributes.filter(|line| !tiers::declares_a_tier(line));
    // Split the attributes into words, so that `tokio::test` and attributes inside `cfg_attr` are also recognised.
    let words = attributes.flat_map(|line| line.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_'));
    let words: BTreeSet<&str> = words.collect();
    words.contains("test") && !words.contains("ignore")
}

fn tests_not_run(named: &[(String, String)]) -> Vec<&(String, String)> {
    let is_not_run = |(test, file): &&(String, String)| {
        let source = std::fs::read_to_string(workspace_root().join(file)).unwrap_or_default();
        !is_test_run(&source, test)
    };
    named.iter().filter(is_not_run).collect()
}

#[test]
fn only_enabled_or_tiered_tests_count_as_run() {
    for (source, runs) in [
        ("#[test]\nfn it_holds() {", true),
        ("#[tokio::test(flavor = \"multi_thread\")]\n// why\nasync fn it_holds() {", true),
        ("#[test]\n#[ignore]\nfn other() {\n}\n#[test]\nfn it_holds() {", true),
        ("#[test]\n/// Nothing to ignore.\nfn it_holds() {", true),
        ("#[test]\n#[ignore = \"long; needs root\"]\nfn it_holds() {", true),
        ("#[test]\n#[ignore]\nfn it_holds() {", false),
        ("#[ignore = \"it hung once\"]\n#[test]\nfn it_holds() {", false),
        ("#[test]\n#[ignore]\n// why\npub fn it_holds() {", false),
        ("#[test]\n#[cfg_attr(\n    unix,\n    ignore\n)]\nfn it_holds() {", false),
        ("fn it_holds() {", false),
        ("#[test]\nfn other() {\n}\n\nfn it_holds() {", false),
        ("#[test]\nfn it_holds_no_more() {", false),
    ] {
        assert_eq!(is_test_run(source, "it_holds"), runs, "{source}");
    }
}

#[test]
fn the_tests_named_in_the_testing_guide_run() {
    let named = tests_cited_in_page("docs/contributing/test-harness.md");
    assert!(named.len() >= 4, "{named:?}");
    assert_eq!(tests_not_run(&named), Vec::<&(String, String)>::new());
}

/// The threat model lists what each role cannot do, and each such row must name the test that proves it.
#[test]
fn the_tests_in_the_threat_model_run_and_every_row_names_one() {
    let named = tests_cited_in_page("docs/concepts/threat-model.md");
    assert!(named.len() > 50, "{named:?}");
    assert_eq!(tests_not_run(&named), Vec::<&(String, String)>::new());
    let page = std::fs::read_to_string(workspace_root().join("docs/concepts/threat-model.md")).unwrap();
    let (_, guarantees) = page.split_once("## Guarantees by role").unwrap();
    let rows = guarantees.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| The attacker cannot"));
    let unproven: Vec<&str> = rows.filter(|row| !row.contains("` in `")).collect();
    assert_eq!(unproven, Vec::<&str>::new());
}

/// Reads the source files of a module and its submodules, without comments and unit tests. Returns each file's nesting
/// depth and code.
fn read_module_sources(module: &Path, depth: usize) -> Vec<(usize, String)> {
    let source = std::fs::read_to_string(module.with_extension("rs")).unwrap();
    let lines = source.lines().take_while(|line| *line != "#[cfg(test)]");
    let module_code = lines.filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    let nested =
        submodules(&module_code).into_iter().flat_map(|name| read_module_sources(&module.join(name), depth + 1));
    nested.chain([(depth, module_code.clone())]).collect()
}

/// Returns the names of the submodules that `code` declares, in declaration order.
fn submodules(code: &str) -> Vec<String> {
    code.lines().filter_map(|line| Some(line.split_once("mod ")?.1.strip_suffix(';')?.to_owned())).collect()
}

/// Returns the imports that violate the layering, in which each module in `order` may use only itself and earlier
/// modules. The modules are in `directory`, and `path` is their common import prefix, such as `crate::`.
fn forward_imports(directory: &Path, path: &str, order: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for (index, module) in order.iter().enumerate() {
        for (depth, code) in read_module_sources(&directory.join(module), 1) {
            let code = code.replace(&"super::".repeat(depth), path);
            for rest in code.split(path).skip(1) {
                let used: String = rest.chars().take_while(|it| it.is_alphanumeric() || *it == '_').collect();
                found.extend((!order[..=index].contains(&used)).then(|| format!("{module} uses {path}{used}")));
            }
        }
    }
    found
}

#[test]
fn a_module_of_the_desk_engine_imports_only_those_declared_before_it() {
    let source = workspace_root().join("desk/engine/src");
    let declared = |name: &str| submodules(&std::fs::read_to_string(source.join(name).with_extension("rs")).unwrap());
    let mut layers = declared("lib");
    assert_eq!(
        layers,
        ["base", "model", "history", "settle", "instructions", "files", "engine", "results", "backup"]
    );
    let mut found = forward_imports(&source, "crate::", &layers);
    for layer in &layers[..5] {
        found.extend(forward_imports(&source.join(layer), &format!("crate::{layer}::"), &declared(layer)));
    }
    assert_eq!(found, Vec::<String>::new());
    layers.swap(0, 3);
    assert!(forward_imports(&source, "crate::", &layers).contains(&"settle uses crate::base".to_owned()));
}

#[test]
fn a_layer_of_the_sdk_or_the_replica_imports_only_those_declared_before_it() {
    let source = workspace_root().join("client/src");
    let mut layers = submodules(&std::fs::read_to_string(source.join("lib.rs")).unwrap());
    assert_eq!(
        layers,
        ["transaction", "connection", "verification", "write", "funding", "testkit", "settle", "example"]
    );
    assert_eq!(forward_imports(&source, "crate::", &layers[..6]), Vec::<String>::new());
    layers.swap(0, 1);
    assert!(forward_imports(&source, "crate::", &layers).contains(&"connection uses crate::transaction".to_owned()));

    let source = workspace_root().join("node/src");
    let mut modules = submodules(&std::fs::read_to_string(source.join("lib.rs")).unwrap());
    let layers =
        ["stop_reason", "replica_options", "connectivity", "state_transfer", "leadership", "integrity", "replica"];
    assert_eq!(modules.iter().filter(|module| layers.contains(&module.as_str())).collect::<Vec<_>>(), layers);
    modules.truncate(modules.iter().position(|module| module == "replica").unwrap());
    let forward_imports_of_layers = |modules: &[String]| {
        let mut found = forward_imports(&source, "crate::", modules);
        // Report imports of later layers, and also grouped imports (`crate::{…}`), which parse as an empty name and
        // could include a later layer.
        found.retain(|import| {
            import.rsplit_once("::").is_some_and(|(_, used)| used.is_empty() || layers.contains(&used))
        });
        found
    };
    assert_eq!(forward_imports_of_layers(&modules), Vec::<String>::new());
    modules.reverse();
    assert!(forward_imports_of_layers(&modules).contains(&"integrity uses crate::leadership".to_owned()));
}
