//! What a tag would ship: how its RocksDB is compiled, and when `scripts/build/release` refuses to publish. The steps
//! that need Docker or a registry run only in the hosted workflows.

use std::process::Command;

use anyhow::{Result, ensure};
use bazaar_harness::{command::run, process::binary, project};

/// Runs commands in one shell in an empty directory. Each must succeed. `$project` is the checkout.
fn shell(commands: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut shell = Command::new("bash");
    shell.args(["-euxo", "pipefail", "-c", commands]).current_dir(&directory);
    shell.env("project", project()).env("programs", binary(""));
    let done = run(shell)?;
    ensure!(done.status.success(), "{done:?}");
    Ok(())
}

/// Builds RocksDB with the crate's build script and with ours, using a stub compiler that records its calls.
const RECORD_BOTH_BUILDS: &str = r#"
cat >recorder <<'SH'
#!/bin/bash
source=${!#}
[[ $source = *.cc ]] || exec c++ "$@"
printf '%s\n' "$@" | grep -E '^-(D|std|include|m)' | sed 's/=1$//' >>"$RECORD.flags"
grep -oE ' -O[^ ]*' <<<" $*" >>"$RECORD.levels"
if [[ $source = unit-* ]]; then cut -d'"' -f2 "$source"; else echo "${source#rocksdb/}"; fi >>"$RECORD.files"
object=$(sed -n 's/.* -o \([^ ]*\).*/\1/p' <<<"$*")
touch "${object:-${source%.cc}.o}"
SH
chmod +x recorder
export CXX=$PWD/recorder
RECORD=$PWD/ours XDG_CACHE_HOME=$PWD "$project/scripts/build/rocksdb" --optimized

crate=$(basename stock-bazaar/librocksdb-sys-*)
# Cargo's list of the sources of a build script says which version of the crate it belongs to.
sources=$(grep -l "/${crate%-*}/build.rs" "$programs"/build/librocksdb-sys-*/build_script_build-*.d | sed -n 1p)
host=$(rustc -vV | sed -n 's/^host: //p')
mkdir out
env -C "$(grep -oP '/[^ ]*(?=/build\.rs)' "$sources" | sed -n 1p)" RECORD="$PWD/theirs" OUT_DIR="$PWD/out" ROCKSDB_COMPILE=1 \
  HOST="$host" TARGET="$host" OPT_LEVEL=3 DEBUG=false CARGO_ENCODED_RUSTFLAGS= CARGO_CFG_TARGET_ARCH="${host%%-*}" \
  CARGO_CFG_TARGET_OS=linux CARGO_CFG_TARGET_ENV=gnu CARGO_CFG_TARGET_VENDOR=unknown CARGO_CFG_TARGET_POINTER_WIDTH=64 \
  CARGO_CFG_TARGET_FEATURE= CARGO_MANIFEST_DIR=. "${sources%/*}/build-script-build" >/dev/null
"#;

#[test]
fn the_shipped_rocksdb_has_the_files_and_flags_of_its_crate_and_is_fully_optimized() -> Result<()> {
    shell(&format!(
        r#"{RECORD_BOTH_BUILDS}
        [ "$(sort -u ours.levels)" = ' -O2' ]
        diff <(sort ours.files) <(sort theirs.files)
        # The script says why it adds the first two. The last two are the compiler's defaults.
        flags() {{ sort -u $1.flags | grep -vx -e -DNIOSTATS_CONTEXT -e '-march=armv8.*' -e -march=x86-64 -e -m64; }}
        flags theirs | grep -x -- -DLZ4
        diff <(flags ours) <(flags theirs)"#
    ))
}

/// Copies what the script reads, and replaces `gh` with a command that records the release.
const CHECKOUT: &str = r#"
(cd "$project" && cp -r --parents scripts Cargo.toml compose.yaml client/python/pyproject.toml client/typescript/*.json "$OLDPWD")
sed -i 's#^  image: .*/#  image: #' compose.yaml
mkdir tools
printf '#!/bin/sh\nif [ $1 = api ]; then [ ! -e offline ] && touch released && cut -d" " -f3 released; else echo "$@" >released; fi\n' >tools/gh
chmod +x tools/gh
PATH=$PWD/tools:$PATH
refuses() { local text; if text=$(scripts/build/release "${@:2}" 2>&1); then false; fi; grep -- "$1" <<<"$text"; }
tag=$(scripts/build/release tag)
"#;

#[test]
fn a_tag_must_be_the_version_of_every_package() -> Result<()> {
    shell(&format!(
        r#"{CHECKOUT}
        scripts/build/release tag $tag
        refuses 'the tag is v0.0.0' tag v0.0.0
        for file in compose.yaml client/python/pyproject.toml client/typescript/package{{,-lock}}.json; do
          sed -i.right "s/${{tag#v}}/0.0.0/" $file
          refuses "$file must have the version" tag $tag
          mv $file.right $file
        done"#
    ))
}

#[test]
fn a_release_is_published_whole_and_only_once() -> Result<()> {
    shell(&format!(
        r#"{CHECKOUT}
        sed -i "s/${{tag#v}}/9.0.0-rc.1/" Cargo.toml compose.yaml client/*/*
        mkdir files; cd files
        touch {{bazaar-shop,bazaar-protocol,stock-bazaar}}-9.0.0-rc.1.crate stock_bazaar-9.0.0rc1-py3-none-any.whl \
          stock-bazaar-9.0.0-rc.1{{.tgz,-linux-{{x86_64,aarch64}}.tar.gz}} stock-bazaar_9.0.0~rc.1_{{amd64,arm64}}.deb \
          image-{{amd64,arm64}}.tar.gz
        echo content | tee *
        cd ..
        for file in files/*; do
          mv $(echo $file | tr '~' '?') aside
          refuses 'lacks' publish files
          touch $file
          refuses 'or it is empty' publish files
          rm $(echo $file | tr '~' '?')
          mv aside $file
        done
        touch files/stock_bazaar-8.0.0-py3-none-any.whl
        refuses 'is not of this release' publish files
        rm files/*-8.0.0-*
        touch offline
        refuses 'cannot list the releases' publish files
        rm offline
        sed -i.right 's#^  image: #&registry.example/#' compose.yaml
        echo '  pull_policy: never' >>compose.yaml
        refuses 'would never pull' publish files
        mv compose.yaml.right compose.yaml
        [ ! -s released ]

        scripts/build/release publish files
        grep -- 'create v9.0.0-rc.1 .*--prerelease .*/SHA256SUMS' released
        (cd files && sha256sum --check SHA256SUMS && [ $(wc -l <SHA256SUMS) = 11 ] && ! grep '~' SHA256SUMS)
        refuses 'released already' publish files"#
    ))
}

#[test]
fn a_registry_gets_only_the_tagged_code_under_a_complete_name() -> Result<()> {
    shell(&format!(
        r#"{CHECKOUT}
        printf '#!/bin/sh\necho "$@" >>uploads; [ $1 = publish ]\n' | install /dev/stdin tools/cargo
        refuses 'names no registry' upload-image .
        sed -i 's/^repository = .*/repository = ""/' Cargo.toml
        refuses "need the repository's address" upload-crates
        sed -i 's,^repository = .*,repository = "https://example.com/bazaar",' Cargo.toml
        git init --quiet
        git add Cargo.toml
        git -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign --message test
        refuses 'not that of the tag' upload-crates
        git tag --no-sign $tag
        echo >>Cargo.toml
        refuses 'not that of the tag' upload-crates
        [ ! -e uploads ]
        git checkout Cargo.toml
        scripts/build/release upload-crates
        [ $(grep -c ^publish uploads) = 3 ]"#
    ))
}

#[test]
fn binaries_that_need_newer_libraries_than_the_guide_states_are_refused() -> Result<()> {
    shell(
        r#"built=$programs
        cp -r "$project/scripts" .
        . scripts/lib.sh
        mkdir -p docs/guides
        check() { echo "$@" >docs/guides/deploy.md; (check_minimum_system "$built") 2>&1 && echo accepted || :; }
        c=$(newest_symbol_version GLIBC "$built") cxx=$(newest_symbol_version GLIBCXX "$built")
        check $c $cxx | grep accepted
        check GLIBC_2.9 $cxx | grep "need $c"
        check $c GLIBCXX_3.4.9 | grep "need $cxx""#,
    )
}
