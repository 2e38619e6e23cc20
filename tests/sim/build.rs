//! Compiles the two libraries in `preload/`.

use std::{env, fs, path::PathBuf, process::Command};

const LIBRARIES: [(&str, &[&str]); 2] =
    [("shim.so", &["shim.c"]), ("runtime.so", &["kernel.c", "threads.c", "sockets.c", "system.c"])];

fn main() {
    println!("cargo::rerun-if-changed=preload");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let is_supported = env::var("TARGET").is_ok_and(|target| target.ends_with("linux-gnu"));
    for (library, sources) in LIBRARIES {
        if !is_supported {
            fs::write(out.join(library), []).expect("the build directory is writable");
            continue;
        }
        let status = Command::new(env::var_os("CC").unwrap_or("cc".into()))
            .args(["-Wall", "-O2", "-g1", "-U_FORTIFY_SOURCE", "-shared", "-fPIC", "-pthread", "-o"])
            .arg(out.join(library))
            .args(sources.iter().map(|source| format!("preload/{source}")))
            .arg("-ldl")
            .status();
        assert!(status.is_ok_and(|status| status.success()), "cannot compile {library}");
    }
}
