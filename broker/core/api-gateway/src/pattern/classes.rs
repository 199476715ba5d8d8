//! Estimates the work of building a pattern's character classes, before the library does it.
//!
//! To ignore case, the library visits each character of a class, and those can be a million. The
//! common `(?i)[\s\S]` gains nothing by that, so the flag is turned off for such classes.

use regex_syntax::ast::{
    Ast, ClassPerl, ClassPerlKind, ClassSet, ClassSetItem, ClassUnicode, ClassUnicodeKind, Flag,
    Flags, FlagsItem, FlagsItemKind, Group, GroupKind,
};

/// The steps to ignore the case of all characters.
const FOLD_ALL_STEPS: usize = 10_000_000;
/// The same for letters, numbers and the like. They are many short ranges, of which most have no
/// case and are skipped.
const FOLD_CATEGORY_STEPS: usize = 400_000;
const FOLD_CHARACTER_STEPS: usize = 60;
const RANGE_STEPS: usize = 20;
/// No Unicode property has more ranges.
const PROPERTY_RANGES: usize = 1000;
/// The ranges of a union overlap, so they do not add up without end.
const RANGES_MAX: usize = 4 * PROPERTY_RANGES;
/// A property such as `\p{age=15.0}` is the union of many tables.
const UNION_STEPS: usize = 1_500_000;

#[derive(Default)]
struct Estimate {
    steps: usize,
    /// Stays set after the group that has set it, which only raises the estimate.
    ignores_case: bool,
}

/// An upper bound for a class.
#[derive(Clone, Copy, Default)]
struct Size {
    ranges: usize,
    fold_steps: usize,
}

/// Prepares the pattern for its translation, and returns the steps that this will take.
pub(super) fn prepare(syntax: &mut Ast) -> usize {
    let mut estimate = Estimate::default();
    estimate.add(syntax);
    estimate.steps
}

impl Estimate {
    /// Recurses only as deep as the parser allows.
    fn add(&mut self, syntax: &mut Ast) {
        match syntax {
            Ast::Flags(set) => self.note(&set.flags),
            Ast::Group(group) => {
                if let Some(flags) = group.flags() {
                    self.note(flags);
                }
                self.add(&mut group.ast);
            }
            Ast::Repetition(repetition) => self.add(&mut repetition.ast),
            Ast::Alternation(all) => all.asts.iter_mut().for_each(|one| self.add(one)),
            Ast::Concat(all) => all.asts.iter_mut().for_each(|one| self.add(one)),
            Ast::ClassPerl(class) => self.steps += perl(class).ranges * RANGE_STEPS,
            Ast::ClassUnicode(class) => _ = self.property(class),
            Ast::ClassBracketed(class) if self.ignores_case && has_no_case(&class.kind) => {
                self.ignores_case = false;
                self.set(&class.kind);
                self.ignores_case = true;
                *syntax = case_sensitive(syntax.clone());
            }
            Ast::ClassBracketed(class) => _ = self.set(&class.kind),
            Ast::Empty(_) | Ast::Literal(_) | Ast::Dot(_) | Ast::Assertion(_) => {}
        }
    }

    fn note(&mut self, flags: &Flags) {
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    fn set(&mut self, set: &ClassSet) -> Size {
        let size = match set {
            ClassSet::Item(item) => self.item(item),
            ClassSet::BinaryOp(both) => self.set(&both.lhs).and(self.set(&both.rhs)),
        };
        self.build(size)
    }

    fn item(&mut self, item: &ClassSetItem) -> Size {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) => range(1),
            ClassSetItem::Range(ends) => range(ends.end.c as usize - ends.start.c as usize + 1),
            ClassSetItem::Ascii(class) => range(128).negated_if(class.negated),
            ClassSetItem::Perl(class) => perl(class),
            ClassSetItem::Unicode(class) => self.property(class),
            ClassSetItem::Bracketed(class) => self.set(&class.kind).negated_if(class.negated),
            // The library sorts the ranges again after each item.
            ClassSetItem::Union(union) => union.items.iter().fold(Size::default(), |size, item| {
                let size = size.and(self.item(item));
                self.steps += size.ranges * RANGE_STEPS;
                size
            }),
        }
    }

    fn property(&mut self, class: &ClassUnicode) -> Size {
        let is_category = match &class.kind {
            ClassUnicodeKind::OneLetter(letter) => "LMNPSZ".contains(*letter),
            ClassUnicodeKind::Named(name) => {
                ["L", "Ll", "Lu", "M", "N", "Nd", "P"].contains(&&**name)
            }
            ClassUnicodeKind::NamedValue { .. } => {
                self.steps += UNION_STEPS;
                false
            }
        };
        let fold_steps = if is_category { FOLD_CATEGORY_STEPS } else { FOLD_ALL_STEPS };
        self.build(Size { ranges: PROPERTY_RANGES, fold_steps }).negated_if(class.is_negated())
    }

    fn build(&mut self, size: Size) -> Size {
        self.steps += size.ranges * RANGE_STEPS;
        if self.ignores_case {
            self.steps += size.fold_steps;
        }
        size
    }
}

impl Size {
    fn and(self, other: Size) -> Size {
        let fold_steps = FOLD_ALL_STEPS.min(self.fold_steps + other.fold_steps);
        Size { ranges: RANGES_MAX.min(self.ranges + other.ranges), fold_steps }
    }

    fn negated_if(self, is_negated: bool) -> Size {
        if is_negated { Size { fold_steps: FOLD_ALL_STEPS, ..self } } else { self }
    }
}

/// Whether ignoring case cannot add a character to the class.
fn has_no_case(set: &ClassSet) -> bool {
    let has_none = |item: &ClassSetItem| match item {
        ClassSetItem::Perl(_) => true,
        ClassSetItem::Literal(literal) => literal.c.is_ascii() && !literal.c.is_alphabetic(),
        _ => false,
    };
    match set {
        ClassSet::Item(ClassSetItem::Union(union)) => union.items.iter().all(has_none),
        ClassSet::Item(item) => has_none(item),
        ClassSet::BinaryOp(_) => false,
    }
}

/// `(?-i:part)`
fn case_sensitive(part: Ast) -> Ast {
    let span = *part.span();
    let kinds = [FlagsItemKind::Negation, FlagsItemKind::Flag(Flag::CaseInsensitive)];
    let items = kinds.map(|kind| FlagsItem { span, kind }).into();
    let kind = GroupKind::NonCapturing(Flags { span, items });
    Ast::group(Group { span, kind, ast: part.into() })
}

fn range(characters: usize) -> Size {
    Size { ranges: 1, fold_steps: FOLD_ALL_STEPS.min(characters * FOLD_CHARACTER_STEPS) }
}

fn perl(class: &ClassPerl) -> Size {
    let size = match class.kind {
        ClassPerlKind::Word => Size { ranges: PROPERTY_RANGES, fold_steps: FOLD_CATEGORY_STEPS },
        ClassPerlKind::Digit | ClassPerlKind::Space => Size { ranges: 100, fold_steps: 4000 },
    };
    size.negated_if(class.negated)
}
