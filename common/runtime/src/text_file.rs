//! Reads the text files that users name.
//!
//! The name may be that of a disk image or of an endless pipe, so each kind of file has a size limit.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

use anyhow::{Context, Result, bail, ensure};
use encoding_rs_io::DecodeReaderBytesBuilder;

/// The size limit for a kind of file.
#[derive(Debug, Clone, Copy)]
pub struct Limit {
    mebibytes: u64,
    kind: &'static str,
}

/// For the configuration, the tokens file, certificates and keys.
pub const SETTINGS: Limit = Limit { mebibytes: 1, kind: "settings, tokens and certificates" };
pub const BASKET: Limit = Limit { mebibytes: 1, kind: "a basket file" };
pub const STOCKS: Limit = Limit { mebibytes: 100, kind: "a stocks file" };
/// For the orders that `bazaar workload --records` has saved.
pub const RECORDS: Limit = Limit { mebibytes: 1024, kind: "a records file" };

impl Limit {
    pub fn bytes(self) -> u64 {
        self.mebibytes << 20
    }

    fn check(self, bytes: u64) -> Result<()> {
        ensure!(bytes <= self.bytes(), "it is larger than {} MiB, the limit for {}", self.mebibytes, self.kind);
        Ok(())
    }
}

/// Reads a text file. Errors include the path.
///
/// The text is UTF-8, or UTF-16 with a byte order mark. Invalid bytes become U+FFFD, so they do no harm in a comment or
/// an ignored column, and no name or number with them is valid.
pub fn read(path: impl AsRef<Path>, limit: Limit) -> Result<String> {
    let read = || {
        let file = File::open(&path)?;
        limit.check(file.metadata()?.len())?;
        decode(file, limit)
    };
    read().with_context(|| format!("cannot read {}", path.as_ref().display()))
}

/// Like [`read`], but the path `-` stands for stdin.
pub fn read_or_stdin(path: &Path, limit: Limit) -> Result<String> {
    if path == Path::new("-") { decode(io::stdin(), limit).context("cannot read stdin") } else { read(path, limit) }
}

/// Reads text until the `source` ends, exceeds the limit or turns out to be binary.
fn decode(source: impl Read, limit: Limit) -> Result<String> {
    let mut source = source.take(limit.bytes() + 1);
    let decoder =
        DecodeReaderBytesBuilder::new().encoding(Some(encoding_rs::UTF_8)).bom_override(true).build(&mut source);
    let mut text = Vec::new();
    BufReader::new(decoder).read_until(0, &mut text)?;
    if text.last() == Some(&0) {
        let line = text.iter().filter(|byte| **byte == b'\n').count() + 1;
        bail!("line {line} has a NUL character, so this is not plain text; save it as text or CSV in UTF-8");
    }
    limit.check(limit.bytes() + 1 - source.limit())?;
    Ok(String::from_utf8(text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_pipe_is_refused_and_not_cut_off() {
        let error = decode(io::repeat(b'a'), BASKET).map(drop).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than 1 MiB, the limit for a basket file");
    }
}
