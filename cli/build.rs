//! Embeds the commit hash and the libz3 search path in the binary, and links the memory allocator's settings.

use std::env;
use std::path::Path;
use std::process::Command;

/// The directory of libz3 in a release package, relative to the binary.
const PACKAGED_LIBRARY_PATH: &str = "$ORIGIN/../lib/seriatim";
/// The C file that defines the memory allocator's settings. It is linked as an object file, because the linker would
/// drop the unreferenced definition from a library.
const ALLOCATOR_CONFIG_SOURCE: &str = "cli/src/malloc_conf.c";

/// The environment variable that supplies the commit hash when the sources are not a git checkout, as in a container.
const COMMIT_VARIABLE: &str = "SERIATIM_COMMIT";

/// Finds the workspace root by searching upwards, because this build script is shared by packages at different depths.
fn workspace_root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().find(|directory| directory.join("Cargo.lock").exists()).unwrap_or(package)
}

/// Runs git and returns its output. Returns `None` if git fails or the workspace is not the root of a checkout.
fn run_git(arguments: &[&str]) -> Option<String> {
    let root = Some(workspace_root()).filter(|root| root.join(".git").exists())?;
    let output = Command::new("git").args(arguments).current_dir(root).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn commit_hash() -> Option<String> {
    println!("cargo:rerun-if-env-changed={COMMIT_VARIABLE}");
    if let Some(hash) = env::var(COMMIT_VARIABLE).ok().filter(|hash| !hash.is_empty()) {
        return Some(hash);
    }
    // Rerun the build script when the branch changes (`HEAD`) or a commit is made (`logs/HEAD`).
    for name in ["HEAD", "logs/HEAD"] {
        let file = run_git(&["rev-parse", "--path-format=absolute", "--git-path", name])?;
        if Path::new(&file).exists() {
            println!("cargo:rerun-if-changed={file}");
        }
    }
    run_git(&["rev-parse", "--short", "HEAD"])
}

fn main() {
    println!("cargo:rustc-env={COMMIT_VARIABLE}={}", commit_hash().as_deref().unwrap_or("unknown"));
    let allocator = workspace_root().join(ALLOCATOR_CONFIG_SOURCE);
    println!("cargo:rerun-if-changed={}", allocator.display());
    println!("cargo:rustc-link-arg=-Wl,-rpath,{PACKAGED_LIBRARY_PATH}");
    if let Some(path) = prerequisites::Z3_DIRECTORY {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{path}");
    }
    for object in cc::Build::new().file(allocator).cargo_metadata(false).compile_intermediates() {
        println!("cargo:rustc-link-arg-bins={}", object.display());
    }
}
