//! Shared script functions, and `scripts/cluster`.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use bazaar_harness::project;
use bazaar_protocol::config::ClusterConfig;
use tempfile::TempDir;

/// Runs shell commands after loading `scripts/lib.sh`; returns their output.
fn bash(lines: &str, arguments: &[&str], variables: &[(&str, &str)]) -> Result<String> {
    let library = project().join("scripts/lib.sh");
    let program = format!("set -euo pipefail; . '{}'; {lines}", library.display());
    let mut command = Command::new("bash");
    let output = command.args(["-c", &program, "bash"]).args(arguments).envs(variables.iter().copied()).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// For tests that execute what they write. The system's temporary directory may be mounted with noexec.
fn executable_directory() -> Result<TempDir> {
    Ok(TempDir::new_in(env!("CARGO_TARGET_TMPDIR"))?)
}

#[test]
fn own_config_assigns_consecutive_ports_even_if_they_overlap_the_defaults() -> Result<()> {
    let directory = TempDir::new()?;
    let own = directory.path().join("a directory");
    let own_text = own.to_string_lossy();
    for first in [8081_u16, 8079, 16_010, 27_000] {
        bash("own_config \"$1\" \"$2\"", &[&own_text, &first.to_string()], &[])?;
        let config = ClusterConfig::parse(&fs::read_to_string(own.join("cluster.toml"))?)?;
        let frontend = &config.frontend;
        let mut ports = vec![frontend.public.port(), frontend.internal.port(), frontend.admin.port()];
        let others = config.replicas.iter().flat_map(|replica| [&replica.service, &replica.peers, &replica.admin]);
        ports.extend([&config.catalog.service].into_iter().chain(others).map(|address| address.port()));
        ensure!(ports == (first..).take(13).collect::<Vec<_>>(), "expected 13 ports from {first} on, got {ports:?}");
    }
    Ok(())
}

#[test]
fn forget_settings_removes_all_bazaar_variables() -> Result<()> {
    let settings = [("BAZAAR_URL", "http://example.com"), ("BAZAAR_TRADE_REPEAT", "9"), ("BAZAARS", "kept")];
    let left = bash("forget_settings; env | grep ^BAZAAR", &[], &settings)?;
    ensure!(left.lines().eq(["BAZAARS=kept"]), "{left}");
    Ok(())
}

#[test]
fn the_cluster_script_finds_its_checkout_and_programs_from_any_directory() -> Result<()> {
    let target = executable_directory()?;
    // A stub for the CLI that prints how it was called.
    let lines = r#"
        forget_settings
        mkdir "$1/release"
        printf '#!/bin/sh\necho "$PWD" "$BAZAAR_CHECKOUT" "$@"\n' >"$1/release/bazaar"
        chmod +x "$1/release/bazaar"
        cd "$1"
        CARGO_TARGET_DIR=$1 "$root/scripts/cluster" start --no-build --config own.toml
        ln -s "$root" checkout
        CARGO_TARGET_DIR=. CDPATH=$1 checkout/scripts/cluster kill leader
        echo "$root""#;
    let directory = target.path().canonicalize()?;
    let output = bash(lines, &[&directory.to_string_lossy()], &[])?;
    let directory = directory.display();
    let root = output.lines().last().unwrap_or_default();
    let started = format!("{directory} {root} cluster start --config own.toml");
    let killed = format!("{directory} {directory}/checkout cluster kill leader");
    ensure!(output.lines().eq([started.as_str(), &killed, root]), "{output}");
    Ok(())
}

#[test]
fn without_apt_the_scripts_accept_libclang_and_name_what_is_missing() -> Result<()> {
    let directory = TempDir::new()?;
    let lines = r#"
        for tool in curl cargo true; do ln -s "$(type -P $tool)" "$1/"; done
        ln -s true "$1/dnf"
        export PATH=$1 LIBCLANG_PATH=/opt/llvm CC=true
        CXX=true install_missing
        ! (CXX=missing install_missing) 2>&1"#;
    let error = bash(lines, &[&directory.path().to_string_lossy()], &[])?;
    ensure!(error.contains("missing software: compilers for C and C++; install it with: sudo dnf "), "{error}");
    Ok(())
}

#[test]
fn the_first_script_restores_the_execute_bits_that_an_archive_has_lost() -> Result<()> {
    let copy = executable_directory()?;
    let lines = r#"
        cp -R scripts deploy "$1"
        cd "$1"
        find . -type f -exec chmod a-x {} +
        bash scripts/test --help
        scripts/build/rocksdb --help
        test -x scripts/cluster -a -x deploy/systemd/deploy -a ! -x scripts/README.md"#;
    bash(lines, &[&copy.path().to_string_lossy()], &[]).map(drop)
}

#[test]
fn a_build_respects_the_tightest_limit_on_jobs_processors_and_memory() -> Result<()> {
    // A host with 16 CPUs and 64 GiB. The process is in the cgroup /a/b, and each job needs 2 GiB.
    let host = r#"
        cd "$1"
        proc=$PWD cgroups=$PWD CARGO_HOME=$PWD
        unset CARGO_BUILD_JOBS
        nproc() { echo 16; }
        mkdir -p self a/b memory cpu
        echo 'MemAvailable: 67108864 kB' >meminfo
        printf '%s\n' 0::/a/b 1:memory:/a/b 2:cpu,cpuacct:/a/b >self/cgroup"#;
    for (limit, expected) in [
        ("echo max >a/b/memory.max; echo max 100000 >a/b/cpu.max", 16),
        ("echo 9223372036854771712 >memory/memory.limit_in_bytes; echo -1 >cpu/cpu.cfs_quota_us", 16),
        ("rm -r meminfo self", 16),
        ("echo 'MemAvailable: 7000000 kB' >meminfo", 3),
        ("echo $((4 << 30)) >a/memory.max; echo $((8 << 30)) >a/b/memory.max", 2),
        ("echo $((1 << 30)) >a/b/memory.high", 1),
        ("echo $((6 << 30)) >memory/memory.limit_in_bytes", 3),
        ("echo 250000 100000 >cpu.max", 3),
        ("echo 50000 >cpu/cpu.cfs_quota_us; echo 100000 >cpu/cpu.cfs_period_us", 1),
        ("CARGO_BUILD_JOBS=1", 1),
        ("CARGO_BUILD_JOBS=-2", 14),
        ("CARGO_BUILD_JOBS=default", 16),
        ("CARGO_BUILD_JOBS=8; echo $((4 << 30)) >memory.max", 2),
        (r"printf '[build]\njobs = 3\n' >config.toml", 3),
    ] {
        let directory = TempDir::new()?;
        let jobs = bash(&format!("{host}\n{limit}\nbuild_jobs 2048"), &[&directory.path().to_string_lossy()], &[])?;
        ensure!(jobs.trim() == expected.to_string(), "expected {expected} jobs after '{limit}', got {jobs}");
    }
    Ok(())
}
