//! Exists because Cargo sets `OUT_DIR`, which reveals the build directory, only for crates with a build script.

fn main() {
    // Otherwise a change to any file of this crate would run the script again.
    println!("cargo::rerun-if-changed=build.rs");
}
