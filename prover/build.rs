//! Tells the linker where libz3 is.

fn main() {
    prerequisites::depend_on_prerequisite_check();
    if let Some(directory) = prerequisites::Z3_DIRECTORY {
        println!("cargo:rustc-link-search=native={directory}");
        println!("cargo:rustc-link-arg=-Wl,-rpath,{directory}");
    }
}
