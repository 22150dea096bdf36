//! Tests the build scripts: the functions of `scripts/prepare.sh` in mocked machine environments, and the Dockerfile.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::workspace_root;

/// Creates an empty scratch directory for one test, deleting any content from an earlier run.
fn create_test_directory(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("scripts-{name}"));
    if path.exists() {
        fs::remove_dir_all(&path).unwrap();
    }
    fs::create_dir_all(&path).unwrap();
    path
}

fn write(directory: &Path, file: &str, text: &str) {
    let path = directory.join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Runs shell commands after sourcing `scripts/prepare.sh`. Returns their standard output, or their standard error if
/// they fail.
fn run_with_prepare_script(directory: &Path, commands: &str) -> Result<String, String> {
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", &format!(". \"$0\"; {commands}")])
        .arg(workspace_root().join("scripts/prepare.sh"));
    let output = bash.current_dir(directory).env_remove("CARGO_BUILD_JOBS").output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[test]
fn a_checkout_never_converts_line_endings() {
    let converted = run_with_prepare_script(workspace_root(), "git ls-files --eol | grep -v 'attr/-text' || true");
    assert_eq!(converted.unwrap(), "");
}

#[test]
fn available_memory_respects_the_limits_of_control_groups() {
    let machine = create_test_directory("memory");
    let gib = || run_with_prepare_script(&machine, "available_gib .").unwrap();
    write(&machine, "proc/meminfo", "MemTotal:       33554432 kB\nMemAvailable:   17000000 kB\n");
    assert_eq!(gib(), "16");
    write(&machine, "proc/self/cgroup", "4:memory:/old\n0::/user/session\n");
    write(&machine, "sys/fs/cgroup/user/session/memory.max", "max\n");
    write(&machine, "sys/fs/cgroup/memory/old/memory.limit_in_bytes", "9223372036854771712\n");
    assert_eq!(gib(), "16");
    write(&machine, "sys/fs/cgroup/user/memory.max", "5368709120\n");
    assert_eq!(gib(), "5");
    write(&machine, "sys/fs/cgroup/memory/memory.limit_in_bytes", "3221225472\n");
    assert_eq!(gib(), "3");
}

#[test]
fn at_most_one_compiler_runs_for_each_two_gib() {
    for (cores, gib, expected) in [(8, 5, "2 8"), (2, 20, "2 2"), (2, 3, "1 8"), (4, 0, "1 8"), (32, 64, "32 8")] {
        let machine = format!("nproc() {{ echo {cores}; }}; available_gib() {{ echo {gib}; }}");
        let chosen =
            run_with_prepare_script(workspace_root(), &format!("{machine}; echo $(compilers) $(rocksdb_pieces)"));
        assert_eq!(chosen.unwrap(), expected, "{cores} cores, {gib} GiB");
    }
}

#[test]
fn a_system_without_apt_needs_only_the_build_tools() {
    let without = |programs: &str| {
        let machine = "dpkg-query() { return 127; }; has_libclang() { :; }; python3() { :; }; clang_compiles() { :; }";
        run_with_prepare_script(
            workspace_root(),
            &format!("{machine}; has_program() {{ [[ $1 != @({programs}) ]]; }}; install_packages"),
        )
    };
    assert_eq!(without("apt-get"), Ok(String::new()));
    assert!(without("apt-get|clang++").unwrap_err().contains("are missing: clang\n"));
}

#[test]
fn the_headers_of_the_gcc_that_clang_selects_are_installed() {
    let machine = r#"has_package() { :; }; headers=
        clang++() { echo "Selected GCC installation: /usr/bin/../lib/gcc/x86_64-linux-gnu/12" >&2; [ "$1" = -v ]; }
        clang_compiles() { [ -n "$headers" ]; }; install_with_apt() { headers=$*; }"#;
    assert_eq!(
        run_with_prepare_script(workspace_root(), &format!("{machine}; install_packages; echo $headers")).unwrap(),
        "libstdc++-12-dev"
    );
}

#[test]
fn installation_on_macos_fails_and_suggests_docker_compose() {
    let error = run_with_prepare_script(workspace_root(), "uname() { echo Darwin; }; install_packages").unwrap_err();
    assert!(error.contains("deploy/compose/README.md"), "{error}");
}

#[test]
fn native_library_paths_are_configured_for_plain_cargo() {
    let checkout = create_test_directory("configuration");
    write(&checkout, ".cargo/local.toml", "");
    let machine = r#"compilers() { echo 3; }; CARGO_BUILD_JOBS=3 ROCKSDB_LIB_DIR='/a "b"'"#;
    run_with_prepare_script(&checkout, &format!("{machine}; configure_cargo")).unwrap();

    let written = fs::read_to_string(checkout.join(".cargo/local.toml")).unwrap();
    assert!(written.contains("build.jobs = 3\n[env]\nROCKSDB_LIB_DIR = \"/a \\\"b\\\"\"\n"), "{written}");
}

#[test]
fn the_demo_replaces_only_its_own_link_in_the_release_directory() {
    let checkout = create_test_directory("link");
    let link = || {
        run_with_prepare_script(&checkout, "target_dir=target; link_as_release seriatim; cat target/release/seriatim")
            .unwrap()
    };
    let rebuild = |file: &str, text: &str| {
        write(&checkout, "new", text);
        fs::rename(checkout.join("new"), checkout.join(file)).unwrap();
    };
    write(&checkout, "target/debug/seriatim", "first");
    assert_eq!(link(), "first");
    rebuild("target/debug/seriatim", "second");
    assert_eq!(link(), "second");

    // Earlier versions of `./demo` left a hard link, which a rebuild turned into a stale copy.
    rebuild("target/release/seriatim", "stale");
    assert_eq!(link(), "second");

    rebuild("target/release/seriatim", "optimised");
    write(&checkout, "target/release/build/seriatim/0123456789abcdef/out/seriatim", "optimised");
    assert_eq!(link(), "optimised");
}

/// The image compiles its dependencies in a copy of the workspace from which most source files are deleted. Cargo
/// rejects that copy if a manifest declares an example, test or benchmark without its `path`.
#[test]
fn cargo_accepts_the_workspace_in_which_the_image_builds_its_dependencies() {
    let dockerfile = fs::read_to_string(workspace_root().join("deploy/docker/Dockerfile")).unwrap();
    let (_, stage) = dockerfile.split_once(" AS manifests\nCOPY . .\nRUN ").unwrap();
    let (remove_sources, _) = stage.split_once("\n\n").unwrap();
    let copy = create_test_directory("image");
    let commands = format!(
        "git -C '{}' ls-files -z | tar -C '{0}' --null --ignore-failed-read -T - -c | tar -x; {remove_sources}",
        workspace_root().display()
    );
    let copied = Command::new("bash").args(["-euo", "pipefail", "-c", &commands]).current_dir(&copy).output().unwrap();
    assert!(copied.status.success(), "{}", String::from_utf8_lossy(&copied.stderr));
    assert_eq!(fs::read_to_string(copy.join("ledger/src/lib.rs")).unwrap(), "");

    // Only a build reports missing targets. This package has no library, so nothing is compiled.
    let build = ["build", "--locked", "--offline", "--package", "architecture", "--target-dir", "target"];
    let built = Command::new(env!("CARGO")).args(build).current_dir(&copy).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
}
