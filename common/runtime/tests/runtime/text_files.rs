//! Reading the files that users name.

use std::fs;

use bazaar_runtime::text_file::{self, SETTINGS};
use tempfile::NamedTempFile;

fn read(bytes: &[u8]) -> Result<String, String> {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, bytes).unwrap();
    text_file::read(&file, SETTINGS).map_err(|error| format!("{error:#}"))
}

#[test]
fn a_byte_order_mark_selects_the_encoding_and_is_no_part_of_the_text() {
    let marked = "\u{feff}Größe\r\n";
    let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect::<Vec<u8>>();
    for bytes in [marked.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        assert_eq!(read(&bytes).unwrap(), "Größe\r\n");
    }
    assert_eq!(read(b"caf\xe9;1").unwrap(), "caf\u{fffd};1");
}

#[test]
fn a_binary_or_too_large_file_is_refused() {
    assert!(read(b"a\nPK\x03\x04\0\0").unwrap_err().contains("line 2 has a NUL character"));
    assert!(read(b"a\0\nb").unwrap_err().contains("line 1 has a NUL character"));
    let largest = vec![b'a'; SETTINGS.bytes() as usize];
    assert_eq!(read(&largest).unwrap().len(), largest.len());
    assert!(read(&[&largest[..], b"a"].concat()).unwrap_err().contains("larger than 1 MiB"));
}
