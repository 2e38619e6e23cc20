//! Fuzz target for received snapshots: the installed files match the offer, and a failed transfer leaves no files.

use std::{
    collections::HashSet,
    fs, io,
    path::{Path, PathBuf},
};

use arbitrary::{Result, Unstructured};
use bazaar_order_raft::{
    network::{
        messages::{SnapshotOffer, ToPeer},
        snapshot_receive::IncomingSnapshot,
    },
    snapshot_dir::{SnapshotDir, SnapshotFile, check_manifest},
};
use bazaar_shop::codec;
use bytes::Bytes;
use tempfile::TempDir;

use super::{caller, meta, vote};
use crate::{selected, with_selector};

/// Arbitrary messages, and generated transfers with valid checksums.
const KINDS: usize = 2;
/// For a generated snapshot.
const FILES_MAX: usize = 5;
/// For a generated snapshot.
const FILE_BYTES_MAX: usize = 600;
/// Limits the calls of a transfer, so that a long input does not fill the disk.
const CALLS_MAX: usize = 100;
/// File names, some of them outside the directory.
const NAMES: [&str; 9] = ["CURRENT", "000012.sst", "MANIFEST-000005", "a", "../a", "/a", ".", "a/b", ".hidden"];

thread_local! {
    /// All runs share the directory. A transfer must leave no files there.
    static DIRECTORY: TempDir = TempDir::new().expect("a temporary directory can be created");
}

fn directory() -> PathBuf {
    DIRECTORY.with(|directory| directory.path().to_owned())
}

/// Runs a transfer of the kind that the first byte selects. Returns whether it succeeds.
pub(crate) fn snapshots(bytes: &[u8]) -> bool {
    let Some((kind, transfer)) = selected(bytes, KINDS) else { return false };
    let succeeded = match kind {
        0 => receive(calls(transfer)).is_ok(),
        _ => generated(&mut Unstructured::new(transfer)).unwrap_or(false),
    };
    let left = fs::read_dir(directory()).expect("the directory exists").count();
    assert_eq!(left, 0, "a transfer leaves no files");
    succeeded
}

/// Decodes calls, each with a two-byte length prefix.
fn calls(mut bytes: &[u8]) -> Vec<ToPeer> {
    let mut calls = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<2>()
        && let Some((record, rest)) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
        && let Ok(call) = codec::decode(record)
    {
        calls.push(call);
        bytes = rest;
    }
    calls.truncate(CALLS_MAX);
    calls
}

/// Receives a snapshot as the server does, and checks the files that it would install.
fn receive(calls: Vec<ToPeer>) -> io::Result<()> {
    let root = directory();
    let mut incoming = None;
    for call in calls {
        match (call, incoming.take()) {
            (ToPeer::SnapshotBegin(offer, _), _) => {
                let files = offer.files.clone();
                incoming = Some((files, IncomingSnapshot::begin(&root, *offer)?));
            }
            (ToPeer::SnapshotChunk(chunk, _), Some((files, mut snapshot))) => {
                snapshot.write_chunk(&chunk)?;
                incoming = Some((files, snapshot));
            }
            (ToPeer::SnapshotEnd(_), Some((files, snapshot))) => {
                let received = snapshot.finish()?;
                received.event();
                check_received(received.path(), &files);
                return Ok(());
            }
            _ => break,
        }
    }
    Err(io::Error::other("an unfinished transfer"))
}

/// Checks that the directory has exactly the files of the manifest, with their sizes and checksums.
fn check_received(directory: &Path, manifest: &[SnapshotFile]) {
    let mut expected = manifest.to_vec();
    expected.sort_by(|a, b| a.name.cmp(&b.name));
    let found = SnapshotDir { path: directory.to_owned() }.files().expect("it was just received");
    assert_eq!(found, expected, "the received files match the offer");
    for file in manifest {
        let path = directory.join(&file.name);
        assert_eq!(path.parent(), Some(directory), "'{}' is not in the directory", file.name);
        let content = fs::read(&path).expect("it was just received");
        assert_eq!((content.len() as u64, crc32fast::hash(&content)), (file.bytes, file.crc32));
    }
}

/// A fault in a valid transfer, with the index of the affected chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// A flipped bit.
    Flip(usize),
    /// The chunk does not arrive.
    Lost(usize),
    /// The chunk arrives twice.
    Twice(usize),
    /// The transfer ends before the chunk.
    Early(usize),
}

/// A generated snapshot with at most one fault. It must be accepted if and only if it has none.
fn generated(u: &mut Unstructured<'_>) -> Result<bool> {
    let mut files: Vec<(String, Vec<u8>)> = Vec::new();
    for _ in 0..u.int_in_range(0..=FILES_MAX)? {
        let name = (*u.choose(&NAMES)?).to_owned();
        let length = u.int_in_range(0..=FILE_BYTES_MAX)?;
        let length = length.min(u.len());
        files.push((name, u.bytes(length)?.to_vec()));
    }
    let piece = u.int_in_range(1..=FILE_BYTES_MAX)?;
    let mut chunks: Vec<Vec<u8>> =
        files.iter().flat_map(|(_, content)| content.chunks(piece).map(<[u8]>::to_vec)).collect();
    let manifest: Vec<SnapshotFile> = files.iter().map(|(name, content)| listed(name, content)).collect();
    let fault = fault(u, chunks.len())?;
    apply(fault, &mut chunks);
    let has_valid_names = check_manifest(&manifest).is_ok();
    assert_eq!(has_valid_names, are_plain(&manifest), "{manifest:?}");
    let begin =
        ToPeer::SnapshotBegin(Box::new(SnapshotOffer { vote: vote(), meta: meta(), files: manifest }), caller());
    let chunks = chunks.into_iter().map(|chunk| ToPeer::SnapshotChunk(Bytes::from(chunk), caller()));
    let accepted = receive([begin].into_iter().chain(chunks).chain([ToPeer::SnapshotEnd(caller())]).collect()).is_ok();
    assert_eq!(accepted, has_valid_names && fault == Fault::None, "{fault:?}, valid names: {has_valid_names}");
    Ok(accepted)
}

fn listed(name: &str, content: &[u8]) -> SnapshotFile {
    SnapshotFile { name: name.to_owned(), bytes: content.len() as u64, crc32: crc32fast::hash(content) }
}

/// Whether the names are distinct and name files in the directory itself, according to the operating system's rules.
fn are_plain(manifest: &[SnapshotFile]) -> bool {
    let names: HashSet<&str> = manifest.iter().map(|file| file.name.as_str()).collect();
    let is_plain =
        |name: &&str| Path::new(name).file_name().is_some_and(|last| last == *name) && !name.starts_with('.');
    names.len() == manifest.len() && names.iter().all(is_plain)
}

fn fault(u: &mut Unstructured<'_>, chunks: usize) -> Result<Fault> {
    let Some(last) = chunks.checked_sub(1) else { return Ok(Fault::None) };
    let chunk = u.int_in_range(0..=last)?;
    let faults = [Fault::None, Fault::Flip(chunk), Fault::Lost(chunk), Fault::Twice(chunk), Fault::Early(chunk)];
    Ok(*u.choose(&faults)?)
}

fn apply(fault: Fault, chunks: &mut Vec<Vec<u8>>) {
    match fault {
        Fault::None => {}
        Fault::Flip(chunk) => chunks[chunk][0] ^= 1,
        Fault::Lost(chunk) => drop(chunks.remove(chunk)),
        Fault::Twice(chunk) => chunks.insert(chunk, chunks[chunk].clone()),
        Fault::Early(chunk) => chunks.truncate(chunk),
    }
}

/// A valid transfer, and the input for a generated one.
pub(crate) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let contents = [("000012.sst", b"some orders".as_slice()), ("CURRENT", b"MANIFEST-000005\n"), ("empty", b"")];
    let files = contents.map(|(name, content)| listed(name, content)).to_vec();
    let begin = ToPeer::SnapshotBegin(Box::new(SnapshotOffer { vote: vote(), meta: meta(), files }), caller());
    let chunks = contents.into_iter().filter(|(_, content)| !content.is_empty());
    let chunks = chunks.map(|(_, content)| ToPeer::SnapshotChunk(Bytes::from_static(content), caller()));
    let calls = [begin].into_iter().chain(chunks).chain([ToPeer::SnapshotEnd(caller())]);
    let records = calls.map(|call| codec::encode(&call));
    let sent = records.flat_map(|record| {
        let length = u16::try_from(record.len()).expect("small");
        [&length.to_be_bytes(), &record[..]].concat()
    });
    let sent: Vec<u8> = sent.collect();
    vec![with_selector(0, &sent), with_selector(1, &(0..200).collect::<Vec<u8>>())]
}
