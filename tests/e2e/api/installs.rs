//! Commands for [`super::packages::shell`] that install the client libraries. An installation takes longer than most
//! tests, so the tests of one run share it.

use std::{env, sync::LazyLock};

/// Identifies this run. nextest starts a process for each test, and `cargo test` one for all.
static RUN: LazyLock<String> =
    LazyLock::new(|| env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| rand::random::<u64>().to_string()));

/// Provides the directory `venv` with the Python library and the requirements of the example shop. It has nothing
/// else, so that an undeclared dependency fails a test.
pub(super) fn python() -> String {
    python_with("python", "")
}

/// Like [`python`], with the packages that only tests and code samples need.
pub(super) fn python_with_tools() -> String {
    python_with("python-tools", "anyio fastapi httpx localstripe==1.15.10 mypy stripe==17.2.0 trustme")
}

fn python_with(name: &str, packages: &str) -> String {
    let install = format!(
        r#"python3 -m venv venv
        venv/bin/pip install --quiet "$project/client/python" --requirement "$project/examples/tickets/requirements.txt" {packages}"#
    );
    once(name, &install)
}

/// Provides the TypeScript library, and compiles the programs in the current directory.
pub(super) fn typescript() -> String {
    // A copy, because npm builds in the package directory.
    let install = r#"mkdir package
        tar -C "$project/client/typescript" --exclude=node_modules --exclude=dist -c . | tar -C package -x
        echo '{"type": "module"}' >package.json; npm install --no-audit ./package"#;
    format!(
        "{}
        package/node_modules/.bin/tsc --strict --module nodenext --target es2022 --typeRoots package/node_modules/@types ./*.ts",
        once("typescript", install)
    )
}

/// Runs `install` in a shared directory, unless another test of this run has, and links its files into the current one.
/// No test knows that it is the last, so later runs delete the directory.
fn once(name: &str, install: &str) -> String {
    let run = &*RUN;
    let installs = concat!(env!("CARGO_TARGET_TMPDIR"), "/installs");
    format!(
        r#"shared='{installs}/{name}.{run}'; mkdir -p "$shared"
        (
            cd "$shared"; exec 9<.; flock 9
            if [ ! -e .complete ]; then
                find .. -mindepth 1 -maxdepth 1 -name '{name}.*' -mmin +180 -exec rm -rf {{}} +
                rm -rf ./*
                {install}
                touch .complete
            fi
        )
        ln -s "$shared"/* ."#
    )
}
