//! Untrusted regular expressions: in templates, and as keys of integration responses.
//!
//! Their size is limited, and matching takes time linear in the text. So Java's lookaround and
//! backreferences are not supported.

use regex::{Regex, RegexBuilder};

const BYTES_MAX: usize = 1024;
const COMPILED_BYTES_MAX: usize = 1 << 17;
const NESTED_MAX: u32 = 32;

pub(crate) fn compile(text: &str) -> Result<Regex, Box<str>> {
    if text.len() > BYTES_MAX {
        return Err(format!("longer than {BYTES_MAX} bytes").into());
    }
    let compiled = RegexBuilder::new(text)
        .size_limit(COMPILED_BYTES_MAX)
        .dfa_size_limit(COMPILED_BYTES_MAX)
        .nest_limit(NESTED_MAX)
        .build();
    compiled.map_err(|error| error.to_string().into())
}

/// Matches only whole texts.
pub(crate) fn compile_whole(text: &str) -> Result<Regex, Box<str>> {
    // Checked alone first: in parentheses, the invalid expression `a)(b` would become valid.
    compile(text)?;
    compile(&whole(text))
}

pub(crate) fn whole(text: &str) -> String {
    format!(r"\A(?:{text})\z")
}
