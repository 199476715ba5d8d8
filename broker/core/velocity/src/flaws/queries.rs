//! Finds values in queries whose language a node does not know, and so cannot protect.

use crate::syntax::tree::{Position, TemplateNode};
use crate::values::json_lexer::{JsonLexer, Token};
use crate::values::shapes::{is_graphql, is_sql};

/// The names of members that hold a query, in any case. One named `sql` is always protected.
const NAMES: [&str; 8] = [
    "query",
    "queryString",
    "statement",
    "ConditionExpression",
    "FilterExpression",
    "KeyConditionExpression",
    "ProjectionExpression",
    "UpdateExpression",
];

/// The text of all branches of a template, with `0` for each reference.
#[derive(Default)]
struct Outline {
    text: String,
    /// The offset and the position of each reference that may print a client's text.
    references: Vec<(usize, Position)>,
}

/// Returns the first reference in each such query. Without own words, it is the client's query.
pub(super) fn unprotected_references(nodes: &[TemplateNode]) -> Vec<Position> {
    let mut outline = Outline::default();
    outline.add(nodes);
    let Outline { text, references } = outline;

    let mut found = Vec::new();
    let mut lexer = JsonLexer::default();
    let mut previous = 0..0;
    let mut start = 0;
    for (offset, byte) in text.bytes().enumerate() {
        match lexer.read(byte) {
            Token::OpeningQuote => start = offset + 1,
            Token::ClosingQuote(_) => {
                let name = std::mem::replace(&mut previous, start..offset);
                let is_query =
                    NAMES.iter().any(|known| text[name.clone()].eq_ignore_ascii_case(known))
                        && text[name.end + 1..start - 1].trim_ascii() == ":";
                let next = references.get(references.partition_point(|(at, _)| *at < start));
                if is_query && is_unknown(&text[start..offset]) {
                    found
                        .extend(next.filter(|(at, _)| *at < offset).map(|(_, position)| *position));
                }
            }
            Token::Content | Token::Bare(_) => {}
        }
    }
    found
}

/// Whether the content of a JSON string has words, but is neither SQL nor GraphQL.
fn is_unknown(content: &str) -> bool {
    let query = content.replace("\\n", " ").replace("\\t", " ");
    let query = query.trim_ascii();
    query.contains(char::is_alphabetic) && !is_sql(query) && !is_graphql(query)
}

impl Outline {
    fn add(&mut self, nodes: &[TemplateNode]) {
        for node in nodes {
            match node {
                TemplateNode::Text(text) => self.text.push_str(text),
                TemplateNode::Reference(reference) => {
                    if &*reference.name != "stageVariables" {
                        self.references.push((self.text.len(), reference.at));
                    }
                    self.text.push('0');
                }
                TemplateNode::If { branches, otherwise } => {
                    for (_, block) in branches {
                        self.add(block);
                    }
                    self.add(otherwise);
                }
                TemplateNode::Foreach { body, .. } => self.add(body),
                _ => {}
            }
        }
    }
}
