use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

/// In-memory files that act as a source and a sink.
type Contents = BTreeMap<String, Vec<u8>>;

impl Files for &Contents {
    type File = Cursor<Vec<u8>>;

    fn open(&mut self, file: &SnapshotFile) -> io::Result<Self::File> {
        Ok(Cursor::new(self[&file.name].clone()))
    }
}

struct Written(std::rc::Rc<std::cell::RefCell<Contents>>);

struct WrittenFile(std::rc::Rc<std::cell::RefCell<Contents>>, String);

impl Written {
    fn create(&mut self, file: &SnapshotFile) -> io::Result<WrittenFile> {
        self.0.borrow_mut().insert(file.name.clone(), Vec::new());
        Ok(WrittenFile(std::rc::Rc::clone(&self.0), file.name.clone()))
    }
}

impl Write for WrittenFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().get_mut(&self.1).unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns at most this many bytes at a time.
struct InPieces<R>(R, usize);

impl<R: Read> Read for InPieces<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(self.1);
        self.0.read(&mut buffer[..length])
    }
}

fn manifest_of(contents: &Contents) -> Manifest {
    let files = contents.iter().map(|(name, content)| SnapshotFile {
        name: name.clone(),
        bytes: content.len() as u64,
        crc32: crc32fast::hash(content),
    });
    Manifest {
        format: FORMAT,
        cluster_id: "c".parse().unwrap(),
        replica: 2,
        term: 3,
        index: 70,
        orders: 50,
        digest: "ab".into(),
        events: 0,
        is_piped_recovery: false,
        taken_unix_s: 1_000_000_000,
        data_format: 2,
        cluster_version: 1,
        release: "0.1.0".into(),
        files: files.collect(),
    }
}

fn archive_of(contents: &Contents) -> Vec<u8> {
    let mut bytes = Vec::new();
    Archive::new(&manifest_of(contents), contents).unwrap().read_to_end(&mut bytes).unwrap();
    bytes
}

fn small() -> Vec<u8> {
    let contents = [("CURRENT", "MANIFEST-5\n"), ("empty", ""), ("000012.sst", "some orders")];
    archive_of(&contents.map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec())).into())
}

/// A backup with this manifest, up to the first file.
fn start_with(manifest: &Manifest) -> Vec<u8> {
    manifest_entries(&serde_json::to_vec(manifest).unwrap()).unwrap()
}

#[test]
fn every_flipped_byte_is_detected_and_one_in_a_file_is_located() {
    let archive = small();
    let orders = archive.windows(11).position(|window| window == b"some orders").unwrap();
    for position in 0..archive.len() {
        for flip in [0x01, 0x20, 0x80] {
            let mut flipped = archive.clone();
            flipped[position] ^= flip;
            let error = read_archive(&flipped[..], |_| Ok(io::sink())).err().map(|error| error.to_string());
            let error = error.unwrap_or_else(|| panic!("byte {position} ^ {flip:02x} is not detected"));
            let reason = match position {
                0..13 => "not a bazaar backup",
                _ if (orders..orders + 11).contains(&position) => "corrupt: checksum mismatch in file '000012.sst'",
                _ if position == archive.len() - 1 => "corrupt: the final checksum does not match",
                _ => "corrupt: ",
            };
            assert!(error.starts_with(reason), "byte {position} ^ {flip:02x}: {error}");
        }
    }
}

#[test]
fn a_backup_is_an_ordinary_tar_archive_with_the_manifest_first() {
    let bytes = small();
    assert!(bytes.len().is_multiple_of(512) && bytes.ends_with(&[0; 1_024]), "tar ends with two empty blocks");
    let mut archive = tar::Archive::new(&bytes[..]);
    let paths: Vec<_> = archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned()).collect();
    let expected = ["manifest.json", "manifest.b3", "state/000012.sst", "state/CURRENT", "state/empty", "archive.b3"];
    assert_eq!(paths, expected.map(Path::new));
    for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
        let header = entry.unwrap().header().clone();
        let found = [header.mode().unwrap().into(), header.uid().unwrap(), header.gid().unwrap()];
        assert_eq!((header.as_old().linkflag, found), (*b"0", [0o600, 0, 0]), "a regular file for its owner only");
    }
}

#[test]
fn a_read_into_an_empty_buffer_skips_no_part_of_a_backup() {
    let contents = Contents::from([("CURRENT".into(), b"MANIFEST-5".into())]);
    let mut archive = Archive::new(&manifest_of(&contents), &contents).unwrap();
    assert_eq!(archive.read(&mut []).unwrap(), 0);
    let mut bytes = Vec::new();
    archive.read_to_end(&mut bytes).unwrap();
    assert!(bytes == archive_of(&contents));
}

#[test]
fn a_reader_reports_the_checksums_in_the_archive_and_the_size_of_its_files() {
    let bytes = small();
    let mut archive = tar::Archive::new(&bytes[..]);
    let entries = Vec::from_iter(archive.entries().unwrap().map(|entry| io::read_to_string(entry.unwrap()).unwrap()));
    let reader = Reader::open(&bytes[..]).unwrap();
    assert_eq!((reader.id(), reader.manifest().bytes()), (entries[1].trim_end(), 22));
    assert_eq!(reader.unpack(|_| Ok(io::sink())).unwrap().checksum, entries[5].trim_end());
}

#[test]
fn a_header_with_another_name_size_or_checksum_is_rejected_before_its_file_is_created() {
    let start = start_with(&manifest_of(&Contents::from([("a".to_owned(), b"1".to_vec())])));
    let mut flipped = header("state/a", 1).unwrap();
    flipped[BLOCK_BYTES - 1] ^= 1;
    for wrong in [header("state/b", 1).unwrap(), header("state/a", 2).unwrap(), flipped] {
        let error =
            read_archive::<io::Sink>(start.as_slice().chain(&wrong[..]), |_| panic!("a file is created")).unwrap_err();
        assert_eq!(error.to_string(), "corrupt: invalid tar header for 'state/a'");
    }
}

#[test]
fn an_interrupted_read_is_repeated() {
    struct InterruptedOnce(bool);
    impl Read for InterruptedOnce {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            if std::mem::replace(&mut self.0, true) { Ok(0) } else { Err(io::ErrorKind::Interrupted.into()) }
        }
    }
    let archive = small();
    let verified = read_archive(InterruptedOnce(false).chain(&archive[..]), |_| Ok(io::sink())).unwrap();
    assert_eq!(verified.bytes, archive.len() as u64);
}

#[test]
fn a_write_that_fails_only_when_it_is_flushed_is_an_error() {
    let full_disk = |_: &SnapshotFile| Ok(io::BufWriter::new(Cursor::new([0; 0])));
    let error = read_archive(&small()[..], full_disk).unwrap_err();
    assert!(matches!(error, ArchiveError::Unwritable(_)), "{error}");
}

#[test]
fn a_manifest_that_no_reader_would_accept_is_not_written() {
    let contents = Contents::new();
    let mut manifest = manifest_of(&contents);
    manifest.digest = "a".repeat(MANIFEST_BYTES_MAX as usize);
    assert_eq!(Archive::new(&manifest, &contents).err().unwrap().to_string(), "the backup manifest is too large");
}

#[test]
fn no_escape_sequence_in_a_manifest_passes_or_reaches_the_error() {
    let intact = manifest_of(&Contents::new());
    let escape = || "x\x1b[2J".to_owned();
    let file = SnapshotFile { name: escape(), bytes: 0, crc32: 0 };
    let mut with_id = serde_json::to_value(&intact).unwrap();
    with_id["cluster_id"] = escape().into();
    for forged in [
        manifest_entries(with_id.to_string().as_bytes()).unwrap(),
        start_with(&Manifest { digest: escape(), ..intact.clone() }),
        start_with(&Manifest { files: vec![file], ..intact }),
        manifest_entries(br#"{"format": "\u001b[2J"}"#).unwrap(),
    ] {
        let error = Reader::open(&forged[..]).unwrap_err().to_string();
        assert!(error.starts_with("corrupt: invalid manifest") && !error.contains('\x1b'), "{error:?}");
    }
}

#[test]
fn every_truncation_is_reported_as_one() {
    let archive = small();
    for length in 0..archive.len() {
        let error = read_archive(&archive[..length], |_| Ok(io::sink())).unwrap_err();
        assert!(matches!(error, ArchiveError::Truncated(_)), "{length} of {}: {error}", archive.len());
    }
    let orders = archive.windows(11).position(|window| window == b"some orders").unwrap();
    for (length, expected) in [
        (orders - 1, "the header of 'state/000012.sst'"),
        (orders + 4, "file '000012.sst', of which 7 bytes are missing"),
        (orders + 12, "file '000012.sst'"),
    ] {
        let error = read_archive(&archive[..length], |_| Ok(io::sink())).unwrap_err();
        assert!(matches!(&error, ArchiveError::Truncated(part) if part == expected), "{error}");
    }
}

#[test]
fn bytes_after_the_end_are_rejected() {
    let mut archive = small();
    archive.push(0);
    let error = read_archive(&archive[..], |_| Ok(io::sink())).unwrap_err().to_string();
    assert!(error.contains("trailing bytes after the final checksum"), "{error}");
}

#[test]
fn other_files_and_unknown_formats_are_reported() {
    let error = read_archive(&b"letters"[..], |_| Ok(io::sink())).unwrap_err();
    assert!(matches!(error, ArchiveError::Foreign), "{error}");
    let newer = manifest_entries(br#"{"format": 3}"#).unwrap();
    let error = read_archive(&newer[..], |_| Ok(io::sink())).unwrap_err().to_string();
    assert!(error.contains("format 3 is not supported"), "{error}");
}

#[test]
fn a_file_that_shrinks_while_it_is_read_is_an_error() {
    let mut contents = Contents::from([("a".to_owned(), b"long".to_vec())]);
    let manifest = manifest_of(&contents);
    contents.insert("a".into(), b"lo".to_vec());
    let error = Archive::new(&manifest, &contents).unwrap().read_to_end(&mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("shrank by 2 bytes"), "{error}");
}

#[test]
fn file_names_with_paths_are_neither_written_nor_read() {
    let contents = Contents::from([("../x".to_owned(), b"1".to_vec())]);
    let reason = "invalid file name \"../x\"";
    let error = Archive::new(&manifest_of(&contents), &contents).unwrap_err();
    assert!(error.to_string().ends_with(reason), "{error}");
    let archive = start_with(&manifest_of(&contents));
    let error = read_archive(&archive[..], |_| Ok(io::sink())).unwrap_err();
    assert!(matches!(&error, ArchiveError::Corrupt(why) if why.ends_with(reason)), "{error}");
}

#[test]
fn a_manifest_above_the_limit_is_rejected_before_it_is_read() {
    for (length, reason) in [
        (MANIFEST_BYTES_MAX, "truncated: the file ends in the manifest"),
        (MANIFEST_BYTES_MAX + 1, "corrupt: the manifest is too large"),
    ] {
        let start = header(MANIFEST, length).unwrap();
        assert_eq!(Reader::open(&start[..]).unwrap_err().to_string(), reason);
    }
}

#[test]
fn files_that_need_several_reads_are_restored_completely() {
    let file = |bytes: usize| (bytes.to_string(), (0..251).cycle().take(bytes).collect());
    let contents = Contents::from([READ_BYTES, READ_BYTES + 1, 2 * READ_BYTES + 1].map(file));
    let written = std::rc::Rc::default();
    read_archive(&archive_of(&contents)[..], |file| Written(std::rc::Rc::clone(&written)).create(file)).unwrap();
    assert!(*written.borrow() == contents, "the restored files differ");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn a_backup_survives_a_round_trip_in_pieces_of_any_size(
        contents in prop::collection::btree_map("[a-zA-Z0-9][a-z0-9._-]{0,12}", prop::collection::vec(any::<u8>(), 0..3_000), 0..6),
        pieces in 1..700_usize,
    ) {
        let archive = archive_of(&contents);
        let mut in_pieces = Vec::new();
        let source = Archive::new(&manifest_of(&contents), &contents).unwrap();
        InPieces(source, pieces).read_to_end(&mut in_pieces).unwrap();
        prop_assert_eq!(&in_pieces, &archive);
        let written = std::rc::Rc::default();
        let found = read_archive(InPieces(&archive[..], pieces), |file| Written(std::rc::Rc::clone(&written)).create(file)).unwrap();
        prop_assert_eq!(&*written.borrow(), &contents);
        prop_assert_eq!(found.manifest, manifest_of(&contents));
        prop_assert_eq!(found.bytes, archive.len() as u64);
    }
}

#[test]
fn a_manifest_says_which_releases_can_run_the_backup_and_its_text_is_safe_to_print() {
    let first = manifest_of(&Contents::new());
    assert_eq!(first.releases(), "every release can run it (cluster version 1, written by 0.1.0)");
    let later = Manifest { cluster_version: 2, release: "0.2.0-rc.1+a".into(), ..first.clone() };
    assert_eq!(
        later.releases(),
        "only releases with cluster version 2 can run it, such as 0.2.0-rc.1+a, which wrote it"
    );
    let parsed = |manifest: &Manifest| parse_manifest(&serde_json::to_vec(manifest).unwrap()).ok();
    assert_eq!(parsed(&later), Some(later));
    assert_eq!(parsed(&Manifest { release: "\u{1b}[2J".into(), ..first }), None);
}
