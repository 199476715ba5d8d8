//! Reads the files that users save: settings, templates, secrets, keys and certificates.
//!
//! A file with a byte order mark, in UTF-16 or with CR LF line endings gives the same text as a
//! plain UTF-8 file.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Reads a text file.
///
/// Fails with [`ErrorKind::FileTooLarge`] if it has more than `bytes_max` bytes. If it has an
/// invalid character, the error names the line of the first.
pub fn read(file: &Path, bytes_max: u64) -> io::Result<String> {
    let (text, has_errors) = decode(&read_bytes(file, bytes_max)?);
    if has_errors {
        let before = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        let line = before.split('\n').count();
        let error = format!("line {line} is not UTF-8 or UTF-16: save the file as UTF-8");
        return Err(io::Error::new(ErrorKind::InvalidData, error));
    }
    Ok(text)
}

/// Like [`read`], but replaces invalid characters. This suits a PEM file, which may have anything
/// between its sections.
pub fn read_lossy(file: &Path, bytes_max: u64) -> io::Result<String> {
    Ok(decode(&read_bytes(file, bytes_max)?).0)
}

/// Returns a hint for a YAML text that does not parse, if it has a character that only looks like a
/// space, such as a no-break space, where YAML expects a real one.
pub fn false_space_hint(text: &str) -> Option<String> {
    for (line, number) in text.lines().zip(1..) {
        let without_comment = line.split('#').next().unwrap_or_default();
        for (at, letter) in without_comment.char_indices() {
            if !looks_like_space(letter) {
                continue;
            }
            if !is_between_tokens(&line[..at], &line[at + letter.len_utf8()..]) {
                continue;
            }

            let is_no_break = matches!(letter, '\u{a0}' | '\u{202f}');
            let name = if is_no_break { "a no-break space" } else { "an unusual space" };
            let column = line[..at].chars().count() + 1;
            let code = u32::from(letter);
            return Some(format!(
                "line {number} has {name} (U+{code:04X}) in column {column}: replace it with a normal space"
            ));
        }
    }
    None
}

/// Whether a character is whitespace beyond ASCII, or a zero-width space.
fn looks_like_space(letter: char) -> bool {
    (!letter.is_ascii() && letter.is_whitespace()) || letter == '\u{200b}'
}

/// Whether the position between these two parts of a line is at one of its ends, or next to YAML's
/// punctuation.
fn is_between_tokens(before: &str, after: &str) -> bool {
    let before = before.trim();
    let after = after.trim();
    before.is_empty()
        || after.is_empty()
        || before.ends_with([':', '-', ',', '{', '['])
        || after.starts_with([':', '}', ']'])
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

/// Decodes UTF-8 or UTF-16, and normalizes the line endings. Also returns whether invalid
/// characters were replaced.
fn decode(bytes: &[u8]) -> (String, bool) {
    // A byte order mark takes precedence over this guess. Without one, a zero byte next to a first
    // character from ASCII reveals UTF-16.
    let guessed: &Encoding = match bytes {
        [1..=0x7f, 0, ..] => UTF_16LE,
        [0, 1..=0x7f, ..] => UTF_16BE,
        _ => UTF_8,
    };
    let (text, _, has_errors) = guessed.decode(bytes);
    (text.replace("\r\n", "\n"), has_errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        for text in ["a: größe\r\nb: 🎺\r\n", "\u{feff}a: größe\nb: 🎺\n"] {
            let wide = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
            for bytes in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)]
            {
                assert_eq!(decode(&bytes), ("a: größe\nb: 🎺\n".to_owned(), false), "{bytes:?}");
            }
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
