//! The syntax of SQL and GraphQL, as far as it tells a value from the statement around it.

/// The language of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Language {
    /// Any dialect, including PartiQL.
    Sql,
    GraphQl,
}

/// The kind of text at a place in SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SqlContext {
    Code,
    /// A string or a name in these quotes.
    Quoted(u8),
    LineComment,
    BlockComment,
}

impl SqlContext {
    /// Returns the context after `byte`, which follows `previous`.
    pub fn after(self, previous: u8, byte: u8) -> SqlContext {
        use SqlContext::{BlockComment, Code, LineComment, Quoted};
        match (self, previous, byte) {
            (Code, _, b'\'' | b'"' | b'`') => Quoted(byte),
            (Code, b'-', b'-') => LineComment,
            (Code, b'/', b'*') => BlockComment,
            (Quoted(quote), ..) if quote == byte => Code,
            (LineComment, _, b'\n') | (BlockComment, b'*', b'/') => Code,
            _ => self,
        }
    }
}

impl Language {
    /// Whether `text` leaves the statement as it is, if it is between `before` and `after`, and
    /// outside their strings.
    pub fn is_operand(self, before: &str, text: &str, after: &str) -> bool {
        // These would begin a comment in SQL, or a block string in GraphQL.
        if (before.ends_with('-') && text.starts_with('-')) || text.contains(r#"""""#) {
            return false;
        }
        let (last, next) =
            (before.trim_ascii_end().bytes().last(), after.trim_ascii_start().bytes().next());
        // In SQL, a name must not take the place of a value: `id = id` selects all rows.
        let is_in_name = |byte: u8| byte.is_ascii_alphanumeric() || b"_.".contains(&byte);
        let expects_name = last.is_none_or(is_in_name) || next == Some(b'=');
        if expects_name && text.bytes().all(is_in_name) {
            return true;
        }
        match last.zip(next) {
            Some((b'(', b')') | (b'[', b']') | (b'{', b'}')) => self.is_value(&format!("[{text}]")),
            _ => self.is_value(text),
        }
    }

    /// Whether a text is blank, or one constant, or one pair of brackets with constants.
    fn is_value(self, text: &str) -> bool {
        let mut rest = text.trim_ascii();
        let mut depth = 0;
        while let Some(first) = rest.bytes().next() {
            let length = match (first, self) {
                (b'(' | b'[' | b'{', _) => {
                    depth += 1;
                    Some(1)
                }
                (b')' | b']' | b'}', _) if depth > 0 => {
                    depth -= 1;
                    Some(1)
                }
                (b',' | b':', _) if depth > 0 => Some(1),
                (b'\'', Language::Sql) | (b'"', Language::GraphQl) => self.string_length(rest),
                _ => self.constant_length(rest),
            };
            let Some(length) = length else { return false };
            rest = rest[length..].trim_ascii_start();
            if depth == 0 {
                return rest.is_empty();
            }
        }
        depth == 0
    }

    /// Returns the length of the number or the word that a text begins with, if it is a constant.
    fn constant_length(self, text: &str) -> Option<usize> {
        let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.+-".contains(byte);
        let word = &text[..text.bytes().take_while(is_in_word).count()];
        let is_constant = match self {
            Language::GraphQl => !word.is_empty(),
            Language::Sql => {
                word.parse().is_ok_and(f64::is_finite)
                    || ["true", "false", "null"].iter().any(|name| word.eq_ignore_ascii_case(name))
            }
        };
        is_constant.then_some(word.len())
    }

    /// Returns the length of the string that a text begins with, including its quotes. Returns
    /// `None` if it has no end, or if the dialects of SQL disagree on that.
    pub fn string_length(self, text: &str) -> Option<usize> {
        let bytes = text.as_bytes();
        let quote = *bytes.first()?;
        let mut offset = 1;
        loop {
            let is_before_sql_quote =
                self == Language::Sql && bytes.get(offset + 1) == Some(&quote);
            offset += match *bytes.get(offset)? {
                b'\\' if is_before_sql_quote => return None,
                b'\\' => 2,
                byte if byte != quote => 1,
                _ if is_before_sql_quote => 2,
                _ => return Some(offset + 1),
            };
        }
    }
}
