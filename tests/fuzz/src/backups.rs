//! Fuzzes the backup reader, also with valid checksums, so that the code after those checks is reached.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, Cursor, Read, Write},
    rc::Rc,
};

use arbitrary::{Result, Unstructured};
use bazaar_order_raft::snapshot_dir::{SnapshotFile, check_manifest};
use bazaar_runtime::backup::{Archive, ArchiveError, FORMAT, Files, Manifest, Verified, read_archive};

use super::{selected, with_selector};

/// See [`backups`].
const KINDS: usize = 4;
/// Files in a generated backup.
const FILES_MAX: usize = 5;
const FILE_BYTES_MAX: usize = 600;

/// Files in memory, as a source and as a sink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Contents(BTreeMap<String, Rc<RefCell<Vec<u8>>>>);

struct Written(Rc<RefCell<Vec<u8>>>);

impl Files for &Contents {
    type File = Cursor<Vec<u8>>;

    fn open(&mut self, file: &SnapshotFile) -> io::Result<Self::File> {
        Ok(Cursor::new(self.0[&file.name].borrow().clone()))
    }
}

impl Contents {
    fn create(&mut self, file: &SnapshotFile) -> io::Result<Written> {
        let content = Rc::default();
        let before = self.0.insert(file.name.clone(), Rc::clone(&content));
        assert!(before.is_none(), "'{}' is written twice", file.name);
        Ok(Written(content))
    }
}

impl Write for Written {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The first byte selects how to interpret the rest: an archive, an archive without checksums, choices for a valid
/// archive, or choices for an archive with one changed byte.
pub(crate) fn backups(bytes: &[u8]) -> bool {
    let Some((kind, rest)) = selected(bytes, KINDS) else { return false };
    match kind {
        0 => read(rest).is_some(),
        1 => read(&with_checksums(rest)).is_some(),
        2 => generated(&mut Unstructured::new(rest)).is_ok(),
        _ => corrupt(&mut Unstructured::new(rest)).unwrap_or(false),
    }
}

/// Reads an archive. If it is accepted, it must contain exactly the files of its manifest, and survive a round trip.
fn read(archive: &[u8]) -> Option<(Verified, Contents)> {
    let mut contents = Contents::default();
    let verified = read_archive(archive, |file| contents.create(file)).ok()?;
    assert_eq!(verified.bytes, archive.len() as u64);
    let names: Vec<&String> = contents.0.keys().collect();
    assert_eq!(names.len(), verified.manifest.files.len());
    for file in &verified.manifest.files {
        let content = contents.0[&file.name].borrow();
        assert_eq!((content.len() as u64, crc32fast::hash(&content)), (file.bytes, file.crc32));
    }
    let written = write(&verified.manifest, &contents);
    let mut written_contents = Contents::default();
    let reread =
        read_archive(&written[..], |file| written_contents.create(file)).expect("a written archive can be read");
    assert_eq!((&reread.manifest, &written_contents), (&verified.manifest, &contents));
    Some((verified, contents))
}

fn write(manifest: &Manifest, contents: &Contents) -> Vec<u8> {
    let mut archive = Vec::new();
    let mut source = Archive::new(manifest, contents).expect("an accepted manifest can be written");
    source.read_to_end(&mut archive).expect("reading from memory does not fail");
    archive
}

/// Builds an archive with valid checksums from a manifest, a zero byte, and the content of the files.
fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    let text = &bytes[..end];
    let content = bytes.get(end + 1..).unwrap_or_default();
    let manifest = with_file_checksums(text, content);
    let text = manifest.as_ref().map_or_else(|| text.to_vec(), |it| serde_json::to_vec(it).expect("plain JSON"));
    let mut archive = tar::Builder::new(Vec::new());
    let checksum = |bytes: &[u8]| format!("{}\n", blake3::hash(bytes));
    append(&mut archive, "manifest.json", &text);
    append(&mut archive, "manifest.b3", checksum(&text).as_bytes());
    let mut rest = content;
    for file in manifest.iter().flat_map(|manifest| &manifest.files) {
        let own;
        (own, rest) = rest.split_at(usize::try_from(file.bytes).unwrap_or(usize::MAX).min(rest.len()));
        append(&mut archive, &format!("state/{}", file.name), own);
    }
    // The final checksum covers its own header, so append a placeholder first.
    append(&mut archive, "archive.b3", checksum(b"").as_bytes());
    let content_start = archive.get_ref().len() - 512;
    let mut archive = archive.into_inner().expect("writing to memory does not fail");
    let trailer = checksum(&archive[..content_start]);
    archive[content_start..][..trailer.len()].copy_from_slice(trailer.as_bytes());
    archive
}

/// Appends a file, unless tar rejects its path.
fn append(archive: &mut tar::Builder<Vec<u8>>, path: &str, content: &[u8]) {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    let _ = archive.append_data(&mut header, path, content);
}

/// Sets the checksums of the files in a manifest, if `text` is one.
fn with_file_checksums(text: &[u8], mut content: &[u8]) -> Option<Manifest> {
    let mut manifest: Manifest = serde_json::from_slice(text).ok()?;
    for file in &mut manifest.files {
        let bytes = usize::try_from(file.bytes).unwrap_or(usize::MAX).min(content.len());
        let (own, rest) = content.split_at(bytes);
        (file.crc32, content) = (crc32fast::hash(own), rest);
    }
    Some(manifest)
}

/// A generated backup survives a round trip.
fn generated(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    let mut contents = Contents::default();
    for _ in 0..u.int_in_range(0..=FILES_MAX)? {
        let name = (*u.choose(&["CURRENT", "000012.sst", "MANIFEST-000005", "OPTIONS-000007", "a"])?).to_owned();
        let length = u.int_in_range(0..=FILE_BYTES_MAX)?.min(u.len());
        contents.0.insert(name, Rc::new(RefCell::new(u.bytes(length)?.to_vec())));
    }
    let manifest = manifest(&contents, u.arbitrary()?);
    check_manifest(&manifest.files).expect("the names are valid");
    let archive = write(&manifest, &contents);
    let (verified, found) = read(&archive).expect("a written archive can be read");
    assert_eq!((verified.manifest, found), (manifest, contents));
    Ok(archive)
}

/// A backup is rejected if one byte was changed or added, or if it was truncated.
fn corrupt(u: &mut Unstructured<'_>) -> Result<bool> {
    let archive = generated(u)?;
    let place = u.int_in_range(0..=archive.len() - 1)?;
    let mut corrupt = archive.clone();
    match u.int_in_range(0..=2)? {
        0 => corrupt[place] ^= u.int_in_range(1..=255_u8)?,
        1 => corrupt.truncate(place),
        _ => corrupt.insert(place, u.arbitrary()?),
    }
    let mut unpacked = Contents::default();
    let error = read_archive(&corrupt[..], |file| unpacked.create(file)).expect_err("a corrupt backup is rejected");
    assert!(!matches!(error, ArchiveError::Unreadable(_) | ArchiveError::Unwritable(_)), "{error}");
    Ok(true)
}

fn manifest(contents: &Contents, index: u64) -> Manifest {
    let files = contents.0.iter().map(|(name, content)| {
        let content = content.borrow();
        SnapshotFile { name: name.clone(), bytes: content.len() as u64, crc32: crc32fast::hash(&content) }
    });
    Manifest {
        format: FORMAT,
        cluster_id: "bazaar-0123456789abcdef".parse().unwrap(),
        replica: 2,
        term: 3,
        index,
        orders: 50,
        digest: "ab".repeat(32),
        events: 0,
        is_piped_recovery: false,
        taken_unix_s: 1_000_000_000,
        data_format: bazaar_order_raft::raft::data_dir::DATA_FORMAT,
        cluster_version: 1,
        release: "0.1.0".into(),
        files: files.collect(),
    }
}

/// One seed of each kind.
pub(crate) fn backup_seeds() -> Vec<Vec<u8>> {
    let files = [("CURRENT", b"MANIFEST-000005\n".as_slice()), ("000012.sst", b"some orders"), ("empty", b"")];
    let contents = files.map(|(name, content)| (name.to_owned(), Rc::new(RefCell::new(content.to_vec()))));
    let contents = Contents(contents.into());
    let manifest = manifest(&contents, 70);
    let text = serde_json::to_vec(&manifest).expect("a manifest is plain JSON");
    let all: Vec<u8> = contents.0.values().flat_map(|content| content.borrow().clone()).collect();
    let numbers: Vec<u8> = (0..200).collect();
    vec![
        with_selector(0, &write(&manifest, &contents)),
        with_selector(1, &[&text[..], &[0], &all].concat()),
        with_selector(2, &numbers),
        with_selector(3, &numbers),
    ]
}
