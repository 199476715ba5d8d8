//! The beginning of each broadcast. It lets a client check order and completeness without reading the rest.

pub const MARK: u8 = b'#';
pub const STAMP_BYTES: usize = 1 + 3 * DIGITS;
const DIGITS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    pub publisher: u32,
    /// Each publisher counts from 1.
    pub number: u32,
    /// The publisher's last accepted message. Those in between had an unknown outcome, so they may be missing.
    pub follows: u32,
}

impl Stamp {
    pub fn payload(self, bytes: u32) -> String {
        let Stamp { publisher, number, follows } = self;
        let (mark, rest) = (char::from(MARK), "x".repeat(bytes as usize - STAMP_BYTES));
        format!("{mark}{publisher:0DIGITS$}{number:0DIGITS$}{follows:0DIGITS$}{rest}")
    }

    pub fn parse(payload: &[u8]) -> Option<Stamp> {
        let digits = payload.get(1..STAMP_BYTES)?;
        let field = |place: usize| leading_number(&digits[place * DIGITS..][..DIGITS]);
        Some(Stamp { publisher: field(0), number: field(1), follows: field(2) })
    }
}

pub fn leading_number(text: &[u8]) -> u32 {
    let digits = text.iter().take(9).take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + u32::from(digit - b'0'))
}
