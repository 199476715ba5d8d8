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

/// A clause of SQL that lists names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameList {
    /// After `FROM`, `JOIN`, `UPDATE` or `SET`.
    Plain,
    /// After `INTO`. The columns follow in brackets.
    Target,
    /// After `BY`. Each name may have a direction.
    Order,
}

/// Tells where SQL expects a name. One must not stand for a value: `id = id` selects all rows.
#[derive(Debug, Default)]
pub(super) struct SqlNames {
    list: Option<NameList>,
    /// The number of brackets that are open in the list.
    depth: usize,
    expects_name: bool,
}

impl SqlNames {
    /// Reads the next part of a statement, which has no comments and nothing inside its strings.
    pub fn read(&mut self, code: &str) {
        let mut previous = "";
        // A word at the end is a part of the name that follows.
        for piece in code.split_inclusive(|next| !is_in_sql_name(next)) {
            let Some(sign) = piece.chars().next_back().filter(|last| !is_in_sql_name(*last)) else {
                break;
            };
            let word = &piece[..piece.len() - sign.len_utf8()];
            if !word.is_empty() {
                self.read_word(previous, word);
                previous = word;
            }
            match sign {
                '(' | '[' | '{' => self.depth += 1,
                ')' | ']' | '}' if self.depth > 0 => self.depth -= 1,
                ')' | ']' | '}' | ';' => self.list = None,
                _ => {}
            }
            if !sign.is_ascii_whitespace() {
                let depth = usize::from(self.list == Some(NameList::Target));
                self.expects_name =
                    matches!(sign, ',' | '(') && self.list.is_some() && self.depth == depth;
            }
        }
    }

    fn read_word(&mut self, previous: &str, word: &str) {
        self.expects_name = false;
        self.list = match &*word.to_ascii_uppercase() {
            "FROM" if previous.eq_ignore_ascii_case("DISTINCT") => return,
            "FROM" | "JOIN" | "UPDATE" | "SET" => Some(NameList::Plain),
            "INTO" => Some(NameList::Target),
            "BY" => Some(NameList::Order),
            "SELECT" | "WHERE" | "VALUE" | "VALUES" | "ON" | "HAVING" | "LIMIT" | "RETURNING" => {
                None
            }
            _ => return,
        };
        self.depth = 0;
        self.expects_name = self.list.is_some();
    }

    /// Whether the text so far ends with the table or the columns of an `INSERT`.
    pub fn follows_target(&self) -> bool {
        self.list == Some(NameList::Target) && self.depth == 0
    }

    /// Whether `text` is a name that may be here, between the own texts `before` and `after`.
    pub fn allows(&self, before: &str, text: &str, after: &str) -> bool {
        let is_letter = |next: char| next.is_ascii_alphabetic() || next == '_';
        let is_joined = before.chars().rev().take_while(|c| is_in_sql_name(*c)).any(is_letter)
            || after.chars().take_while(|c| is_in_sql_name(*c)).any(is_letter);
        let is_direction =
            |word: &str| ["ASC", "DESC"].iter().any(|w| word.eq_ignore_ascii_case(w));
        let is_ordered = self.list == Some(NameList::Order);
        let name = match text.split_once(' ') {
            Some((name, direction)) if is_ordered && is_direction(direction) => name,
            _ => text,
        };
        (is_ordered && is_direction(text))
            || ((self.expects_name || is_joined) && name.chars().all(is_in_sql_name))
    }
}

pub(super) fn is_in_sql_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '.')
}

/// Whether a text begins with ClickHouse's `FORMAT JSON…`.
pub(super) fn begins_json_format(text: &[u8]) -> bool {
    let begins = |text: &[u8], word: &[u8]| {
        text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
    };
    begins(text, b"FORMAT ") && begins(text[b"FORMAT ".len()..].trim_ascii_start(), b"JSON")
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
