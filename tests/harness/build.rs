//! Exists because only a crate with a build script learns from Cargo, in `OUT_DIR`, into which directory it is built.

fn main() {
    // Otherwise a change to any file of this crate would run the script again.
    println!("cargo::rerun-if-changed=build.rs");
}
