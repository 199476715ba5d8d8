//! Output of commands: JSON for programs, tables for people.
//!
//! In the commands `serve` and `dev`, these functions queue their text in `Streams`, so a stalled
//! reader blocks nothing.

use std::fmt::Write as _;
use std::io::{self, Write as _};

use posthorn_config::ConfigErrors;
use posthorn_telemetry::Streams;
use serde_json::Value;

use crate::cli::Exit;

const COLUMN_GAP: &str = "  ";

/// Prints text to standard output. On failure, returns the code with which the command should end.
/// That is success if the reader has closed the pipe early.
pub(super) fn text(text: &str) -> Result<(), Exit> {
    if let Some(streams) = Streams::get() {
        streams.print(text);
        return Ok(());
    }
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Exit::Success),
        Err(error) => Err(fail(Exit::Failed, &format!("standard output: {error}"), None)),
    }
}

pub(super) fn line(text: &str) -> Result<(), Exit> {
    self::text(&format!("{text}\n"))
}

/// Prints one line of JSON.
pub(super) fn json(value: &Value) -> Result<(), Exit> {
    text(&json_line(value))
}

/// Formats a value as one line of JSON that is safe to show in a terminal.
pub(super) fn json_line(value: &Value) -> String {
    escape_json(&value.to_string()) + "\n"
}

/// Escapes all characters in JSON that a terminal would obey. JSON itself only requires that for
/// the control characters of ASCII.
pub(super) fn escape_json(json: &str) -> String {
    let mut escaped = String::new();
    for character in json.chars() {
        if steers_terminal(character) && character != '\n' {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Whether a character is a control character, or reverses the rest of a line.
fn steers_terminal(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Prints an error to standard error, followed by a `suggestion` of what to do.
pub(super) fn failure(message: &str, suggestion: Option<&str>) {
    let name = label("posthorn:", Colour::Red);
    let suggestion = suggestion.map(|text| format!("  {text}\n")).unwrap_or_default();
    to_standard_error(&format!("{name} {message}\n{suggestion}"));
}

/// Prints a [`failure`], and returns `exit`.
pub(super) fn fail(exit: Exit, message: &str, suggestion: Option<&str>) -> Exit {
    failure(message, suggestion);
    exit
}

/// Formats the first word of a line for standard error.
fn label(word: &str, colour: Colour) -> String {
    TableCell::coloured(word, colour).render(word.len(), is_coloured_at(&io::stderr()))
}

fn to_standard_error(lines: &str) {
    match Streams::get() {
        Some(streams) => streams.print_error(lines),
        // If standard error is closed, the exit code still reports a failure.
        None => _ = io::stderr().write_all(lines.as_bytes()),
    }
}

/// Prints one line per error, and returns the exit code for an invalid configuration.
pub(super) fn config_errors(errors: &ConfigErrors) -> Exit {
    for error in &errors.0 {
        failure(&error.to_string(), None);
    }
    Exit::Usage
}

/// Prints a warning to standard error.
pub(super) fn warning(what: &str) {
    let name = label("warning:", Colour::Yellow);
    to_standard_error(&format!("{name} {what}\n"));
}

/// Suggests the next step to a person. Scripts do not get it, because they may treat standard error
/// as a failure.
pub(super) fn hint(next: &str) {
    if io::IsTerminal::is_terminal(&io::stderr()) {
        to_standard_error(&format!("{next}\n"));
    }
}

/// Whether a person can confirm an action. Scripts are never asked.
pub(super) fn can_confirm() -> bool {
    io::IsTerminal::is_terminal(&io::stdin()) && io::IsTerminal::is_terminal(&io::stderr())
}

/// Asks the person at the terminal to confirm an action, and returns whether they have.
pub(super) fn confirm() -> bool {
    hint("Type yes to continue:");
    let mut input = String::new();
    io::stdin().read_line(&mut input).is_ok() && input.trim() == "yes"
}

/// A table whose columns are as wide as their widest cell.
pub(super) struct Table {
    rows: Vec<Vec<TableCell>>,
}

/// One cell of a [`Table`]. A missing value is shown as `-`.
pub(super) struct TableCell {
    text: String,
    colour: Option<Colour>,
}

/// Colours, by their ANSI numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
}

impl Table {
    pub(super) fn new(head: &[&str]) -> Table {
        Table { rows: vec![head.iter().map(|cell| cell.to_string().into()).collect()] }
    }

    pub(super) fn push(&mut self, row: Vec<TableCell>) {
        self.rows.push(row);
    }

    /// Cuts off the longest cells until no line has more than `line_width` characters.
    pub(super) fn fit_within(&mut self, line_width: usize) {
        let mut widths = self.widths();
        let gaps = COLUMN_GAP.len() * widths.len().saturating_sub(1);
        for _ in line_width..widths.iter().sum::<usize>() + gaps {
            if let Some(widest) = widths.iter_mut().max() {
                *widest = widest.saturating_sub(1);
            }
        }

        for row in &mut self.rows {
            for (cell, width) in row.iter_mut().zip(&widths) {
                if cell.text.chars().count() > *width {
                    cell.text = cell.text.chars().take(width.saturating_sub(1)).collect();
                    cell.text.push('…');
                }
            }
        }
    }

    fn widths(&self) -> Vec<usize> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or_default();
        let width = |column| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell: &TableCell| cell.text.chars().count()).max().unwrap_or_default()
        };
        (0..columns).map(width).collect()
    }

    pub(super) fn render(&self, is_coloured: bool) -> String {
        let widths = self.widths();
        let mut text = String::new();
        for row in &self.rows {
            let last = row.len().saturating_sub(1);
            let cells = row.iter().zip(&widths).enumerate().map(|(column, (cell, width))| {
                // The last column needs no padding.
                let width = if column == last { 0 } else { *width };
                cell.render(width, is_coloured)
            });
            text += &cells.collect::<Vec<_>>().join(COLUMN_GAP);
            text.push('\n');
        }
        text
    }
}

impl TableCell {
    pub(super) fn coloured(text: impl Into<String>, colour: Colour) -> TableCell {
        TableCell { colour: Some(colour), ..TableCell::from(text.into()) }
    }

    fn render(&self, width: usize, is_coloured: bool) -> String {
        let padding = " ".repeat(width.saturating_sub(self.text.chars().count()));
        match self.colour {
            Some(colour) if is_coloured => {
                format!("\x1b[{}m{}\x1b[0m{padding}", colour as u8, self.text)
            }
            Some(_) | None => format!("{}{padding}", self.text),
        }
    }
}

impl From<String> for TableCell {
    fn from(text: String) -> TableCell {
        TableCell { text: plain(&text), colour: None }
    }
}

impl<T: ToString> From<Option<T>> for TableCell {
    fn from(value: Option<T>) -> TableCell {
        value.map_or_else(|| "-".to_owned(), |value| value.to_string()).into()
    }
}

/// Whether to print colours: the output is a terminal, and the user has not disabled them
/// (no-color.org).
pub(super) fn is_coloured() -> bool {
    is_coloured_at(&io::stdout())
}

fn is_coloured_at(stream: &impl io::IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Replaces the control characters in a text from another machine, because they could move the
/// terminal's cursor.
pub(super) fn plain(text: &str) -> String {
    text.chars().map(|c| if steers_terminal(c) { '\u{fffd}' } else { c }).collect()
}

/// Like [`plain`], but keeps lines and tabs. Output that is not a terminal gets the text as it is.
pub(super) fn plain_multiline(text: &str) -> String {
    if !io::IsTerminal::is_terminal(&io::stdout()) {
        return text.to_owned();
    }
    let is_kept = |c: char| !steers_terminal(c) || matches!(c, '\n' | '\t');
    text.chars().map(|c| if is_kept(c) { c } else { '\u{fffd}' }).collect()
}

/// Breaks a text into lines of at most `width` characters, at spaces where that is possible.
pub(super) fn wrap(text: &str, width: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut rest = text.trim();
    while let Some((end, next)) = rest.char_indices().nth(width) {
        let last_space = rest[..end + next.len_utf8()].rfind(' ');
        let (line, after) = rest.split_at(last_space.unwrap_or(end));
        lines.push(line);
        rest = after.trim_start();
    }
    if !rest.is_empty() {
        lines.push(rest);
    }
    lines
}

/// Formats a count with its noun, such as `1 node` or `3 nodes`.
pub(super) fn plural(count: u64, what: &str) -> String {
    let s = if count == 1 { "" } else { "s" };
    format!("{count} {what}{s}")
}

/// Formats node IDs as `node 1` or `nodes 1, 2`.
pub(super) fn nodes(ids: &[u32]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    let ids: Vec<_> = ids.iter().map(u32::to_string).collect();
    format!("{noun} {}", ids.join(", "))
}

/// Returns `None` for an empty string, which is `null` in JSON and `-` in a table.
pub(super) fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Formats a duration in its two largest units.
pub(super) fn duration(ms: u64) -> String {
    let s = ms / 1000;
    match (s / 86_400, s / 3600 % 24, s / 60 % 60, s % 60) {
        (0, 0, 0, s) => format!("{s}s"),
        (0, 0, m, s) => format!("{m}m{s}s"),
        (0, h, m, _) => format!("{h}h{m}m"),
        (d, h, _, _) => format!("{d}d{h}h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell_with_and_without_colours() {
        let mut table = Table::new(&["NODE", "STATE"]);
        table.push(vec![TableCell::coloured("1", Colour::Red), "a\x1b[2Jb".to_owned().into()]);
        table.push(vec![None::<u32>.into(), Some(7).into()]);
        assert_eq!(table.render(false), "NODE  STATE\n1     a\u{fffd}[2Jb\n-     7\n");
        let coloured = "NODE  STATE\n\x1b[31m1\x1b[0m     a\u{fffd}[2Jb\n-     7\n";
        assert_eq!(table.render(true), coloured);
    }

    #[test]
    fn only_the_longest_cells_are_cut_off() {
        let mut table = Table::new(&["A", "B"]);
        table.push(vec![Some("short").into(), Some("much too long").into()]);
        table.fit_within(14);
        assert_eq!(table.render(false), "A      B\nshort  much t…\n");
    }

    #[test]
    fn a_text_is_wrapped_at_spaces_and_within_long_words() {
        assert_eq!(wrap("ab cd ef äääääää g", 5), ["ab cd", "ef", "äääää", "ää g"]);
        assert_eq!(wrap("", 5), [""; 0]);
    }

    #[test]
    fn no_character_of_a_user_steers_the_terminal() {
        let text = "ä\u{9b}2J\u{202e}";
        assert_eq!(plain(text), "ä\u{fffd}2J\u{fffd}");
        assert_eq!(json_line(&text.into()), "\"ä\\u009b2J\\u202e\"\n");
    }

    #[test]
    fn durations_are_printed_in_at_most_two_units() {
        for (ms, text) in [
            (0, "0s"),
            (59_999, "59s"),
            (61_000, "1m1s"),
            (3_600_000, "1h0m"),
            (90_000_000, "1d1h"),
            (u64::MAX, "213503982334d14h"),
        ] {
            assert_eq!(duration(ms), text);
        }
    }
}
