//! Keeps the [insertions](super::output) of a text from changing the JSON, the form or the
//! statement that the template's own text describes.
//!
//! | Place of an insertion | Rule |
//! |---|---|
//! | In a JSON string | Is escaped, unless the template has done that. In double quotes, `\'` becomes `'` |
//! | Elsewhere in JSON | Must be one JSON value, or all items of an array |
//! | In a form's value | Is encoded if it has an `&`, or a `%` or `+` that is no escape of the template's |
//! | In a string or a form | Must not be escaped only in part |
//! | In a name | Must not repeat a name of its object, or a form's own name |
//! | In a string of SQL | Its apostrophes are doubled. Must not end the string in any dialect |
//! | In a block string of GraphQL | Must not end the string |
//! | Elsewhere in SQL or GraphQL | Must be one value, an expected name, or all between two brackets |
//!
//! The rules also apply to JSON inside other text, such as Socket.IO's `42["chat", …]`, or the
//! string `input` for a state machine.
//!
//! Invariant: an insertion that its recipient reads as the template has seen it keeps its bytes,
//! and no insertion changes the template's members.
//!
//! Checked by `valid_output_keeps_its_bytes` and
//! `no_clients_text_changes_the_members_of_a_templates_json_or_form`.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

use posthorn_jsonpath::document::SCAN_STEPS;
use posthorn_types::json;
use posthorn_types::limits::budget::{Budget, OverBudget};

use crate::values::encoding::Encoding;
use crate::values::heap::Heap;
use crate::values::inserted::{Inserted, PART_STEPS, Violation, is_plain};
use crate::values::json_lexer::{JsonLexer, Token, begins_like_value};
use crate::values::output::Output;
use crate::values::shapes::{
    continues_object, is_array, is_form, is_graphql, is_json_collection, is_sql, may_begin_sql,
};
use crate::values::statements::{Language, SqlContext, SqlNames, begins_json_format};
use crate::{Recipient, RenderFault};

/// How many levels of JSON inside strings are protected.
const EMBEDDED_DEPTH_MAX: u32 = 4;
/// A text with more opening brackets is not taken for prose.
const PROSE_BRACKETS_MAX: usize = 16;
/// The memory that is needed for an insertion or a name, besides that for its bytes.
const PART_BYTES: usize = 128;
/// The charge for reading a byte of the template's own text.
const OWN_BYTE_STEPS: usize = 8;
/// The charge for each byte of an insertion that is outside the strings of a statement.
const OPERAND_BYTE_STEPS: usize = 30;

/// The start and the end of a block string in GraphQL.
const BLOCK_QUOTES: &str = r#"""""#;

/// A text that is split at its insertions.
struct SplitText<'a> {
    /// The own text before each insertion, and that after the last one.
    own: Vec<&'a str>,
    inserted: Vec<Inserted<'a>>,
    /// The number of strings and forms around this text.
    depth: u32,
    /// Whether this text is the value of a member named `sql`.
    is_named_sql: bool,
}

/// A place in the own text of a [`SplitText`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Place {
    /// The index into `own`, which is also that of the next insertion.
    index: usize,
    offset: usize,
}

/// The name of a member or a parameter.
struct Name {
    /// Tells apart the objects of a JSON text.
    object: usize,
    place: Range<Place>,
}

/// Takes a name as it is written, and returns its encoded text and the encoding.
type NameSyntax = fn(&str) -> (&str, Encoding);

/// How certain it is that a text is JSON.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Json,
    /// The text has brackets and strings, but may be JavaScript or prose. So an insertion
    /// outside its strings may also consist of words.
    Similar,
    GraphQl,
}

impl Heap {
    /// Applies this module's rules, if they cover the own text of `output`.
    pub fn protect(&mut self, output: Output, recipient: Recipient) -> Result<Output, Violation> {
        if output.insertions.is_empty() {
            return Ok(output);
        }
        let mut split = SplitText::new(&output);
        self.budget.with_temporary_memory(|budget| split.protect(recipient, budget))?;
        if split.inserted.iter().all(|part| matches!(part.text, Cow::Borrowed(_))) {
            return Ok(output);
        }

        let mut changed = Output::default();
        self.append(&mut changed.text, split.own[0])?;
        for (inserted, own) in split.inserted.iter().zip(&split.own[1..]) {
            let start = changed.text.len();
            self.append(&mut changed.text, &inserted.text)?;
            self.insert_from(&mut changed, start, inserted.at, inserted.escapings)?;
            self.append(&mut changed.text, own)?;
        }
        self.discard_output(output);
        Ok(changed)
    }
}

impl<'a> SplitText<'a> {
    fn new(output: &'a Output) -> SplitText<'a> {
        let mut split =
            SplitText { own: Vec::new(), inserted: Vec::new(), depth: 0, is_named_sql: false };
        let mut end = 0;
        for insertion in &output.insertions {
            split.own.push(&output.text[end..insertion.bytes.start]);
            let text = Cow::Borrowed(&output.text[insertion.bytes.clone()]);
            split.inserted.push(Inserted {
                text,
                at: insertion.at,
                escapings: insertion.escapings,
            });
            end = insertion.bytes.end;
        }
        split.own.push(&output.text[end..]);
        split
    }

    fn protect(&mut self, recipient: Recipient, budget: &mut Budget) -> Result<(), Violation> {
        let own_bytes: usize = self.own.iter().map(|own| own.len()).sum();
        budget.pay(self.own.len() * PART_STEPS + own_bytes * OWN_BYTE_STEPS)?;
        budget.hold(self.own.len() * PART_BYTES + own_bytes)?;

        // In a reply, `"$text"` and `name=$text` are more likely plain text.
        let is_request = recipient == Recipient::Backend;
        let outline = self.outline();
        let outline = outline.trim_ascii();
        let is_string = outline.starts_with('"') && json::parse(outline).is_ok();
        if is_json_collection(outline)
            || (is_request && is_string)
            || self.may_add_items(outline, budget)?
        {
            return self.protect_json(Place::default()..self.end(), Dialect::Json, budget);
        }
        if continues_object(outline) {
            let index = self.own.iter().take_while(|own| own.trim_ascii().is_empty()).count();
            return self.protect_json(
                Place { index, offset: 0 }..self.end(),
                Dialect::Json,
                budget,
            );
        }
        if is_request && is_form(outline) {
            return self.protect_form(budget);
        }

        budget.pay(own_bytes * OWN_BYTE_STEPS)?;
        // Without own words, the statement is the client's.
        if is_sql(outline) || (self.is_named_sql && outline.contains(char::is_alphabetic)) {
            budget.pay(2 * own_bytes * OWN_BYTE_STEPS)?;
            return self.protect_sql(budget);
        }
        if is_graphql(outline) {
            return self.protect_json(Place::default()..self.end(), Dialect::GraphQl, budget);
        }
        self.protect_collections(Place::default()..self.end(), budget)
    }

    /// Protects the JSON that is inside another text.
    fn protect_collections(
        &mut self,
        place: Range<Place>,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        for collection in self.find_collections(place, budget)? {
            budget.pay(PART_STEPS)?;
            self.protect_json(collection, Dialect::Similar, budget)?;
        }
        Ok(())
    }

    /// Whether the text is an array without own strings, to which an insertion may add items. One
    /// like `[Smith, John]` is plain text for every recipient. In a string, so is `[1, 2 and 3]`.
    fn may_add_items(&self, outline: &str, budget: &mut Budget) -> Result<bool, OverBudget> {
        if !is_array(outline) {
            return Ok(false);
        }
        if self.depth > 0 {
            let text = self.text_at(&(Place::default()..self.end()));
            budget.pay(text.len() * (SCAN_STEPS + 1))?;
            // Other parsers accept these words, and deeper nesting.
            let may_be_accepted = text.contains("NaN")
                || text.contains("Infinity")
                || text.matches(['[', '{']).count() > PROSE_BRACKETS_MAX;
            if !may_be_accepted && json::parse(&text).is_err() {
                return Ok(false);
            }
        }
        let mut texts = self.inserted.iter().map(|part| part.text.trim_ascii());
        budget.pay(texts.clone().map(str::len).sum::<usize>() * SCAN_STEPS)?;
        Ok(texts.clone().all(|text| text.is_empty() || begins_like_value(text))
            && texts.any(|text| text.contains([',', '"', '[', ']', '{'])))
    }

    /// Finds the outermost brackets in the own text that have a string as a name or a value.
    fn find_collections(
        &self,
        place: Range<Place>,
        budget: &mut Budget,
    ) -> Result<Vec<Range<Place>>, OverBudget> {
        let mut collections = Vec::new();
        let mut lexer = JsonLexer::default();
        let mut start = Place::default();
        let mut open_count = 0;
        let mut has_string = false;

        for index in place.start.index..=place.end.index {
            for offset in self.own_offsets(&place, index) {
                let here = Place { index, offset };
                let byte = self.own[index].as_bytes()[offset];
                if open_count == 0 {
                    if !matches!(byte, b'{' | b'[') {
                        continue;
                    }
                    start = here;
                }
                let expects_item = lexer.expects_item;
                match lexer.read(byte) {
                    Token::OpeningQuote => has_string |= expects_item,
                    Token::Bare(b'{' | b'[') => open_count += 1,
                    Token::Bare(b'}' | b']') => open_count -= 1,
                    _ => {}
                }
                if open_count == 0 && has_string {
                    budget.push(&mut collections, start..here.next())?;
                    has_string = false;
                }
            }
            lexer.follows_backslash = false;
        }
        // The last bracket was never closed.
        if has_string {
            budget.push(&mut collections, start..place.end)?;
        }
        Ok(collections)
    }

    /// Returns the own text with `0` for each insertion, which is valid in a string and outside.
    fn outline(&self) -> String {
        let mut outline = String::from(self.own[0]);
        for (inserted, own) in self.inserted.iter().zip(&self.own[1..]) {
            if !outline.ends_with('0') && !inserted.text.trim_ascii_start().is_empty() {
                outline.push('0');
            }
            outline.push_str(own);
        }
        outline
    }

    fn protect_json(
        &mut self,
        place: Range<Place>,
        dialect: Dialect,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        let mut lexer = JsonLexer::default();
        let mut string_start = place.start;
        let mut member_start = None;
        // The first object may have been opened by an insertion.
        let mut open_objects = vec![0];
        let mut object_count = 0;
        let mut names = Vec::new();
        let mut is_named_sql = false;
        // The start of the content of GraphQL's open block string.
        let mut block_start = None;

        for index in place.start.index..=place.end.index {
            let own = self.own[index].as_bytes();
            let mut offsets = self.own_offsets(&place, index);
            while let Some(offset) = offsets.next() {
                let here = Place { index, offset };
                if dialect == Dialect::GraphQl
                    && lexer.string.is_none()
                    && own[offset..].starts_with(BLOCK_QUOTES.as_bytes())
                {
                    offsets.start += BLOCK_QUOTES.len() - 1;
                    match block_start {
                        None => block_start = Some(Place { index, offset: offsets.start }),
                        Some(_) if own[..offset].ends_with(b"\\") => {}
                        Some(start) => {
                            self.protect_collections(start..here, budget)?;
                            block_start = None;
                        }
                    }
                    continue;
                }
                if block_start.is_some() {
                    continue;
                }
                match lexer.read(own[offset]) {
                    Token::OpeningQuote => string_start = here.next(),
                    Token::ClosingQuote(encoding) => {
                        self.protect_embedded(string_start..here, encoding, is_named_sql, budget)?;
                    }
                    Token::Bare(b'{') => {
                        object_count += 1;
                        is_named_sql = false;
                        budget.push(&mut open_objects, object_count)?;
                        member_start = Some(here.next());
                    }
                    Token::Bare(b'}') => _ = open_objects.pop(),
                    Token::Bare(b',') => {
                        member_start = Some(here.next());
                        is_named_sql = false;
                    }
                    Token::Bare(b':') => {
                        let name = own[..offset].trim_ascii_end().last_chunk::<5>();
                        is_named_sql =
                            name.is_some_and(|name| name.eq_ignore_ascii_case(b"\"sql\""));
                        if let Some(start) = member_start.take()
                            && let Some(&object) = open_objects.last()
                        {
                            budget.push(&mut names, Name { object, place: start..here })?;
                        }
                    }
                    Token::Bare(_) | Token::Content => {}
                }
            }
            if index == place.end.index {
                break;
            }

            if let Some(start) = block_start {
                self.check_block_part(index, start, budget)?;
                continue;
            }
            let inserted = &mut self.inserted[index];
            match lexer.string {
                None if dialect == Dialect::GraphQl => {
                    self.check_operand(index, Language::GraphQl, budget)?;
                }
                None => self.check_json_value(index, dialect, budget)?,
                Some(encoding) if is_plain(&inserted.text, encoding, budget)? => {}
                Some(Encoding::SingleQuoted)
                    if inserted.has_only_doubled_apostrophes(budget)? => {}
                Some(encoding) if inserted.escapings.is_mixed(encoding) => {
                    if lexer.follows_backslash {
                        return Err(inserted.violation(RenderFault::PartlyEscaped));
                    }
                    inserted.finish_escaping_json(encoding, budget)?;
                }
                // The template's backslash would cancel the first escape.
                Some(_) if lexer.follows_backslash => {
                    return Err(inserted.violation(RenderFault::NotJsonValue));
                }
                Some(encoding) => inserted.make_string_part(encoding, budget)?,
            }
            lexer.follows_backslash = false;
        }
        let has_lists = false;
        self.check_names(&names, json_name, has_lists, budget)
    }

    /// Checks an insertion in a block string of GraphQL, whose only escape is `\"""`.
    fn check_block_part(
        &self,
        index: usize,
        start: Place,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        let inserted = &self.inserted[index];
        let text = &*inserted.text;
        budget.pay(text.len() * SCAN_STEPS)?;
        let before = &self.own[index][if start.index == index { start.offset } else { 0 }..];
        let after = self.own[index + 1];
        if text.contains(BLOCK_QUOTES)
            || (before.ends_with('"') && text.starts_with('"'))
            || (text.ends_with(['"', '\\']) && (after.is_empty() || after.starts_with('"')))
        {
            return Err(inserted.violation(RenderFault::ChangesStatement));
        }
        Ok(())
    }

    /// Checks an insertion that is outside the strings of a JSON text.
    fn check_json_value(
        &self,
        index: usize,
        dialect: Dialect,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        let inserted = &self.inserted[index];
        budget.pay(inserted.text.len() * SCAN_STEPS)?;
        // Digits can also be a part of a number, as in `$euros.$cents`.
        let text = inserted.text.trim_ascii();
        if text.bytes().all(|byte| byte.is_ascii_digit()) || json::parse(text).is_ok() {
            return Ok(());
        }

        budget.pay(text.len() * (SCAN_STEPS + 4))?;
        let is_in_words = |byte: u8| byte.is_ascii_alphanumeric() || b" _-.".contains(&byte);
        if dialect == Dialect::Similar && text.bytes().all(is_in_words) {
            return Ok(());
        }
        let fills_array = self.own[index].trim_ascii_end().ends_with('[')
            && self.own[index + 1].trim_ascii_start().starts_with(']');
        if fills_array && json::parse(&format!("[{text}]")).is_ok() {
            return Ok(());
        }
        Err(inserted.violation(RenderFault::NotJsonValue))
    }

    fn protect_sql(&mut self, budget: &mut Budget) -> Result<(), Violation> {
        let mut context = SqlContext::Code;
        // The content of each string or quoted name, and its quote.
        let mut strings: Vec<(Range<Place>, u8)> = Vec::new();
        let end = self.end();
        let mut names = SqlNames::default();
        // The text outside strings and comments that `names` has not read yet.
        let mut code = String::new();

        'statement: for index in 0..self.own.len() {
            let mut previous = 0;
            for (offset, byte) in self.own[index].bytes().enumerate() {
                let here = Place { index, offset };
                let next = context.after(previous, byte);
                match (context, next) {
                    (SqlContext::Code, SqlContext::LineComment | SqlContext::BlockComment) => {
                        code.pop();
                        code.push(' ');
                    }
                    (SqlContext::Code, _) => code.push(char::from(byte)),
                    _ => {}
                }
                if context == SqlContext::Code
                    && previous.is_ascii_whitespace()
                    && begins_json_format(&self.own[index].as_bytes()[offset..])
                {
                    names.read(&std::mem::take(&mut code));
                    if names.follows_target() {
                        self.protect_json(here..end, Dialect::Json, budget)?;
                        break 'statement;
                    }
                }
                match (context, next, strings.last_mut()) {
                    (SqlContext::Quoted(_), SqlContext::Code, Some((last, _))) => last.end = here,
                    // After `''`, the string goes on.
                    (SqlContext::Code, SqlContext::Quoted(_), Some((last, quote)))
                        if last.end.next() == here && *quote == byte =>
                    {
                        last.end = end;
                    }
                    (SqlContext::Code, SqlContext::Quoted(_), _) => {
                        budget.push(&mut strings, (here.next()..end, byte))?;
                    }
                    _ => {}
                }
                (context, previous) = (next, byte);
            }
            let Some(inserted) = self.inserted.get(index) else { break };
            match context {
                SqlContext::Code => {
                    names.read(&std::mem::replace(&mut code, "0".to_owned()));
                    budget.pay(inserted.text.len() * SCAN_STEPS)?;
                    if !names.allows(self.own[index], &inserted.text, self.own[index + 1]) {
                        self.check_operand(index, Language::Sql, budget)?;
                    }
                }
                SqlContext::Quoted(_) => {}
                SqlContext::LineComment | SqlContext::BlockComment => {
                    budget.pay(inserted.text.len())?;
                    if inserted.text.contains(['\n', '\r', '*', '/']) {
                        return Err(inserted.violation(RenderFault::ChangesStatement));
                    }
                }
            }
        }

        for (place, quote) in strings {
            let indexes = place.start.index..place.end.index;
            self.protect_collections(place, budget)?;
            for inserted in &mut self.inserted[indexes] {
                inserted.make_sql_string_part(quote, budget)?;
            }
        }
        Ok(())
    }

    /// Checks an insertion that is outside the strings of a statement.
    fn check_operand(
        &self,
        index: usize,
        language: Language,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        let inserted = &self.inserted[index];
        budget.pay(inserted.text.len() * OPERAND_BYTE_STEPS)?;
        if language.is_operand(self.own[index], &inserted.text, self.own[index + 1]) {
            return Ok(());
        }
        Err(inserted.violation(RenderFault::ChangesStatement))
    }

    fn protect_form(&mut self, budget: &mut Budget) -> Result<(), Violation> {
        let mut parameter_start = Place::default();
        let mut equals_sign = None;
        let mut names = Vec::new();

        for index in 0..self.own.len() {
            // An `&` after the end closes the last parameter.
            let end = if index == self.inserted.len() { "&" } else { "" };
            for (offset, byte) in self.own[index].bytes().chain(end.bytes()).enumerate() {
                let here = Place { index, offset };
                if byte == b'=' && equals_sign.is_none() {
                    equals_sign = Some(here);
                } else if byte == b'&' {
                    let place = parameter_start..equals_sign.unwrap_or(here);
                    budget.push(&mut names, Name { object: 0, place })?;
                    if let Some(sign) = equals_sign.take() {
                        let (value, is_named_sql) = (sign.next()..here, false);
                        self.protect_embedded(value, Encoding::Form, is_named_sql, budget)?;
                    }
                    parameter_start = here.next();
                }
            }

            let Some(inserted) = self.inserted.get_mut(index) else { break };
            budget.pay(inserted.text.len() / 2)?;
            let is_in_name = equals_sign.is_none();
            let has_separator = inserted.text.contains('&');
            if is_in_name && has_separator {
                return Err(inserted.violation(RenderFault::AddsParameters));
            }
            if inserted.escapings.is_mixed(Encoding::Form) {
                return Err(inserted.violation(RenderFault::PartlyEscaped));
            }
            let is_whole_parameter = is_in_name && inserted.text.contains('=');
            let has_plain_sign =
                inserted.text.contains(['%', '+']) && !inserted.escapings.includes(Encoding::Form);
            if has_separator || (has_plain_sign && !is_whole_parameter) {
                inserted.encode(Encoding::Form, budget)?;
            }
        }
        let has_lists = true;
        self.check_names(&names, form_name, has_lists, budget)
    }

    /// Protects the content of a string or of a form's value, if that has JSON or a statement.
    fn protect_embedded(
        &mut self,
        place: Range<Place>,
        encoding: Encoding,
        is_named_sql: bool,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        let indexes = place.start.index..place.end.index;
        if indexes.is_empty() || self.depth == EMBEDDED_DEPTH_MAX {
            return Ok(());
        }
        // A form may have encoded the bracket.
        let may_have_bracket = |own: &str| own.bytes().any(|byte| b"{[%".contains(&byte));
        let may_be_sql = is_named_sql || self.own_parts(&place).next().is_some_and(may_begin_sql);
        if !may_be_sql && !self.own_parts(&place).any(may_have_bracket) {
            return Ok(());
        }

        let mut own = Vec::new();
        for text in self.own_parts(&place) {
            // Some recipients accept a line break in a string.
            own.push(match encoding.decode(text, budget)? {
                Some(decoded) => decoded,
                None => encoding.decode_leniently(text, budget)?,
            });
        }
        let mut values = Vec::new();
        for Inserted { text, at, escapings } in &self.inserted[indexes.clone()] {
            let decoded = encoding.decode(text, budget)?.unwrap_or_default();
            values.push((decoded, *at, escapings.after_decoding(encoding)));
        }

        let inserted = values.iter().map(|(text, at, escapings)| Inserted {
            text: text.into(),
            at: *at,
            escapings: *escapings,
        });
        let mut inner = SplitText {
            own: own.iter().map(String::as_str).collect(),
            inserted: inserted.collect(),
            depth: self.depth + 1,
            is_named_sql,
        };
        inner.protect(Recipient::Client, budget)?;
        for (outer, inner) in self.inserted[indexes].iter_mut().zip(inner.inserted) {
            if let Cow::Owned(changed) = inner.text {
                outer.text = encoding.encode(&changed, budget)?.into();
                outer.escapings = inner.escapings.after_encoding(encoding);
            }
        }
        Ok(())
    }

    /// Fails if a name with an insertion equals another name of the same object. If repeated names
    /// form lists, as in a form, only the own names count.
    fn check_names(
        &self,
        names: &[Name],
        syntax: NameSyntax,
        has_lists: bool,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        let is_own = |name: &&Name| name.place.start.index == name.place.end.index;
        if names.iter().all(|name| is_own(&name)) {
            return Ok(());
        }

        let mut taken_names = BTreeSet::new();
        for name in names.iter().filter(is_own) {
            let text = self.name_at(&name.place, syntax, budget)?;
            budget.pay_lookup(&text, taken_names.len())?;
            taken_names.insert((name.object, text));
        }
        for name in names.iter().filter(|name| !is_own(name)) {
            let text = self.name_at(&name.place, syntax, budget)?;
            budget.pay_lookup(&text, taken_names.len())?;
            if text.is_empty() {
                continue;
            }
            let key = (name.object, text);
            let is_taken =
                if has_lists { taken_names.contains(&key) } else { !taken_names.insert(key) };
            if is_taken {
                let inserted = &self.inserted[name.place.start.index];
                return Err(inserted.violation(RenderFault::RepeatsName));
            }
        }
        Ok(())
    }

    /// Returns a name as the recipient reads it.
    fn name_at(
        &self,
        place: &Range<Place>,
        syntax: NameSyntax,
        budget: &mut Budget,
    ) -> Result<String, OverBudget> {
        let text = self.text_at(place);
        let (name, encoding) = syntax(text.trim_ascii());
        Ok(encoding.decode(name, budget)?.unwrap_or_default())
    }

    /// Returns the text between two places, with its insertions.
    fn text_at(&self, place: &Range<Place>) -> String {
        let mut text = String::new();
        let mut inserted = self.inserted[place.start.index..place.end.index].iter();
        for own in self.own_parts(place) {
            text.push_str(own);
            text.extend(inserted.next().map(|part| &*part.text));
        }
        text
    }

    /// Returns the parts of the own text between two places.
    fn own_parts(&self, place: &Range<Place>) -> impl Iterator<Item = &'a str> {
        let indexes = place.start.index..=place.end.index;
        indexes.map(move |index| &self.own[index][self.own_offsets(place, index)])
    }

    /// Returns the offsets in `own[index]` that are between two places.
    fn own_offsets(&self, place: &Range<Place>, index: usize) -> Range<usize> {
        let from = if index == place.start.index { place.start.offset } else { 0 };
        let to = if index == place.end.index { place.end.offset } else { self.own[index].len() };
        from..to
    }

    fn end(&self) -> Place {
        let index = self.inserted.len();
        Place { index, offset: self.own[index].len() }
    }
}

impl Place {
    fn next(self) -> Place {
        Place { offset: self.offset + 1, ..self }
    }
}

/// The [`NameSyntax`] of JSON. A name may have either kind of quotes, or none.
fn json_name(written: &str) -> (&str, Encoding) {
    match written.as_bytes() {
        [b'"', .., b'"'] => (&written[1..written.len() - 1], Encoding::DoubleQuoted),
        [b'\'', .., b'\''] => (&written[1..written.len() - 1], Encoding::SingleQuoted),
        _ => (written, Encoding::DoubleQuoted),
    }
}

/// The [`NameSyntax`] of forms. An insertion may have brought its own `=`.
fn form_name(written: &str) -> (&str, Encoding) {
    (written.split_once('=').map_or(written, |(name, _)| name), Encoding::Form)
}
