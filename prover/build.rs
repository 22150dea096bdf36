//! Tells the linker where libz3 is.

fn main() {
    prerequisites::wait();
    if let Some(folder) = prerequisites::Z3_DIRECTORY {
        println!("cargo:rustc-link-search=native={folder}");
        println!("cargo:rustc-link-arg=-Wl,-rpath,{folder}");
    }
}
