//! Reads names whose encoding nobody has stated. Replacement characters would make different names equal.

use std::borrow::Cow;

/// UTF-8, or else Latin-1, which many HTTP servers use for headers.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| latin1(bytes).into(), Cow::Borrowed)
}

/// Like [`String::from_utf8_lossy`], which takes many times as long for valid text. Not for names.
pub fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

pub fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}
