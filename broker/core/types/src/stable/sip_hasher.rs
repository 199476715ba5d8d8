//! SipHash-1-3 with a key of zeros.

/// Hashes the concatenation of all that is written.
#[derive(Clone, Copy)]
pub struct SipHasher {
    state: [u64; 4],
    /// The bytes after the last whole word.
    tail: u64,
    length: usize,
}

impl Default for SipHasher {
    fn default() -> SipHasher {
        let state = [b"somepseu", b"dorandom", b"lygenera", b"tedbytes"];
        SipHasher { state: state.map(|word| u64::from_be_bytes(*word)), tail: 0, length: 0 }
    }
}

impl SipHasher {
    pub fn write(&mut self, bytes: &[u8]) {
        let missing = self.length.next_multiple_of(8) - self.length;
        let (head, rest) = bytes.split_at(missing.min(bytes.len()));
        head.iter().for_each(|byte| self.write_byte(*byte));
        let (words, tail) = rest.as_chunks();
        words.iter().for_each(|word| self.compress(u64::from_le_bytes(*word)));
        self.length += 8 * words.len();
        tail.iter().for_each(|byte| self.write_byte(*byte));
    }

    pub fn write_number(&mut self, number: u64) {
        self.write(&number.to_le_bytes());
    }

    /// Ends the text with a byte that UTF-8 never uses.
    pub fn write_text(&mut self, text: &str) {
        self.write(text.as_bytes());
        self.write_byte(0xff);
    }

    pub fn finish(mut self) -> u64 {
        self.compress((self.length as u64) << 56 | self.tail);
        self.state[2] ^= 0xff;
        (0..3).for_each(|_| self.round());
        self.state.iter().fold(0, |hash, word| hash ^ word)
    }

    fn write_byte(&mut self, byte: u8) {
        self.tail |= u64::from(byte) << (8 * (self.length % 8));
        self.length += 1;
        if self.length.is_multiple_of(8) {
            self.compress(self.tail);
            self.tail = 0;
        }
    }

    #[inline]
    fn compress(&mut self, word: u64) {
        self.state[3] ^= word;
        self.round();
        self.state[0] ^= word;
    }

    #[inline]
    fn round(&mut self) {
        let [a, b, c, d] = &mut self.state;
        *a = a.wrapping_add(*b);
        *c = c.wrapping_add(*d);
        *b = b.rotate_left(13) ^ *a;
        *d = d.rotate_left(16) ^ *c;
        *a = a.rotate_left(32).wrapping_add(*d);
        *c = c.wrapping_add(*b);
        *b = b.rotate_left(17) ^ *c;
        *d = d.rotate_left(21) ^ *a;
        *c = c.rotate_left(32);
    }
}
