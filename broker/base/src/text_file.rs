//! Reads the files that users save: settings, templates, secrets, keys and certificates.
//!
//! A file is UTF-8, or UTF-16 with a byte order mark. The mark and CR LF line endings do not change
//! the text.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

use encoding_rs::UTF_8;

/// Reads a text file.
///
/// Fails with [`ErrorKind::FileTooLarge`] if it has more than `bytes_max` bytes. If it has an
/// invalid character, the error names the line of the first.
pub fn read(file: &Path, bytes_max: u64) -> io::Result<String> {
    let (text, has_errors) = decode(&read_bytes(file, bytes_max)?);
    // UTF-16 without a mark can be valid UTF-8, with a zero byte beside each letter.
    if has_errors || text.contains('\0') {
        let before = text.split([char::REPLACEMENT_CHARACTER, '\0']).next().unwrap_or_default();
        let line = before.split('\n').count();
        let error = format!(
            "line {line} is not UTF-8, or UTF-16 with a byte order mark: save the file as UTF-8"
        );
        return Err(io::Error::new(ErrorKind::InvalidData, error));
    }
    Ok(text)
}

/// Like [`read`], but replaces invalid characters. This suits a PEM file, which may have anything
/// between its sections.
pub fn read_lossy(file: &Path, bytes_max: u64) -> io::Result<String> {
    Ok(decode(&read_bytes(file, bytes_max)?).0)
}

/// Reads a whole file, and fails if it has more than `bytes_max` bytes.
fn read_bytes(file: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = File::open(file)?;
    let size = file.metadata()?.len();
    let mut bytes = Vec::new();
    if size <= bytes_max {
        // A pipe has no size, and a file may grow.
        file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    }
    if size.max(bytes.len() as u64) > bytes_max {
        let error = format!("the file is larger than {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, error));
    }
    Ok(bytes)
}

/// Decodes a file, and normalizes the line endings. Also returns whether invalid characters were
/// replaced.
fn decode(bytes: &[u8]) -> (String, bool) {
    // A byte order mark overrides the encoding.
    let (text, _, has_errors) = UTF_8.decode(bytes);
    (text.replace("\r\n", "\n"), has_errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        let text = "\u{feff}a: größe\r\nb: 🎺\r\n";
        let wide = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
        for bytes in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
            assert_eq!(decode(&bytes), ("a: größe\nb: 🎺\n".to_owned(), false), "{bytes:?}");
        }
    }

    #[test]
    fn utf_16_without_a_byte_order_mark_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [b"k\0e\0y\0", b"\0k\0e\0y"] {
            std::fs::write(&file, bytes).unwrap();
            assert!(read(file.path(), 99).unwrap_err().to_string().contains("byte order mark"));
        }
    }

    #[test]
    fn a_file_beyond_the_limit_is_not_read() {
        // No machine has the memory for this sparse file.
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 40).unwrap();
        assert_eq!(read(file.path(), (1 << 40) - 1).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn errors_say_what_is_wrong_and_where() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"a: 1\nb: gr\xf6\xdfe\n").unwrap();
        assert!(read(file.path(), 99).unwrap_err().to_string().starts_with("line 2 is not UTF-8"));
        assert_eq!(read(file.path(), 9).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert!(read_lossy(file.path(), 99).unwrap().starts_with("a: 1\nb: gr"));
    }
}
