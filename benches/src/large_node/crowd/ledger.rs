//! Records the messages that each client has received, in a form that survives SIGKILL.
//!
//! A client has a row of words. The first has its faults and its count of messages. Then each publisher has a word with the
//! `sequenceId` and the number of its last message. So a single store records a message, and a row is valid at any moment.
//!
//! The generator reads the rows from the memory of its child process, which does not take part. For a kill, it does so between
//! SIGSTOP and SIGKILL. So the node gets no warning, and clients remember exactly what it has written.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::Shape;
use super::stamp::Stamp;

const ROWS_PER_READ: usize = 2048;

pub struct Ledger {
    words: Box<[AtomicU64]>,
    row_words: usize,
}

/// The ledger of a host, as the generator reads it.
pub struct RemoteLedger {
    memory: File,
    address: u64,
    shape: Shape,
}

#[derive(Clone, Copy)]
pub struct Row<'a>(pub &'a [u64]);

/// The value is its bit in the first word of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Missed = 32,
    Repeated,
    Damaged,
}

pub fn row_words(shape: Shape) -> usize {
    1 + shape.publishers as usize
}

impl Ledger {
    pub fn new(shape: Shape) -> Ledger {
        let row_words = row_words(shape);
        let words = (0..shape.clients as usize * row_words).map(|_| AtomicU64::new(0));
        Ledger { words: words.collect(), row_words }
    }

    pub fn address(&self) -> u64 {
        self.words.as_ptr().expose_provenance() as u64
    }

    pub fn record(&self, client: u32, sequence_id: u32, stamp: Stamp) {
        let row = self.row(client);
        let Some(word) = row.get(1 + stamp.publisher as usize) else {
            return self.record_fault(client, Fault::Damaged);
        };
        let last = word.load(Relaxed) as u32;
        if stamp.number <= last {
            self.record_fault(client, Fault::Repeated);
        } else if last < stamp.follows {
            self.record_fault(client, Fault::Missed);
        }
        word.store(u64::from(sequence_id) << 32 | u64::from(stamp.number.max(last)), Relaxed);
        row[0].store(row[0].load(Relaxed) + 1, Relaxed);
    }

    pub fn record_fault(&self, client: u32, fault: Fault) {
        self.row(client)[0].fetch_or(1 << fault as u32, Relaxed);
    }

    pub fn save(&self, client: u32) -> Box<[u64]> {
        self.row(client).iter().map(|word| word.load(Relaxed)).collect()
    }

    pub fn restore(&self, client: u32, saved: &[u64]) {
        self.row(client).iter().zip(saved).for_each(|(word, saved)| word.store(*saved, Relaxed));
    }

    fn row(&self, client: u32) -> &[AtomicU64] {
        &self.words[client as usize * self.row_words..][..self.row_words]
    }
}

impl RemoteLedger {
    pub fn open(process: u32, address: u64, shape: Shape) -> io::Result<RemoteLedger> {
        Ok(RemoteLedger { memory: File::open(format!("/proc/{process}/mem"))?, address, shape })
    }

    /// Visits the rows of all clients, also of those at other hosts.
    pub fn read(&self, mut visit: impl FnMut(u32, Row<'_>)) -> io::Result<()> {
        let (row_words, mut bytes) = (row_words(self.shape), Vec::new());
        let row_bytes = row_words * size_of::<u64>();
        for first in (0..self.shape.clients).step_by(ROWS_PER_READ) {
            bytes.resize(ROWS_PER_READ.min((self.shape.clients - first) as usize) * row_bytes, 0);
            let address = self.address + u64::from(first) * row_bytes as u64;
            self.memory.read_exact_at(&mut bytes, address)?;
            let words: Vec<_> =
                bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect();
            (first..)
                .zip(words.chunks(row_words))
                .for_each(|(client, row)| visit(client, Row(row)));
        }
        Ok(())
    }
}

impl Row<'_> {
    pub fn messages(self) -> u32 {
        self.0[0] as u32
    }

    pub fn has_fault(self, fault: Fault) -> bool {
        self.0[0] & 1 << fault as u32 != 0
    }

    pub fn sequence_id(self) -> u32 {
        self.0.iter().skip(1).map(|word| (word >> 32) as u32).max().unwrap_or(0)
    }

    /// `accepted` has the number of each publisher's last accepted message.
    pub fn has_reached(self, accepted: &[u32]) -> bool {
        self.0[1..].iter().zip(accepted).all(|(word, accepted)| *word as u32 >= *accepted)
    }
}

impl Fault {
    pub const ALL: [Fault; 3] = [Fault::Missed, Fault::Repeated, Fault::Damaged];

    /// Completes "3 clients".
    pub fn description(self) -> &'static str {
        match self {
            Fault::Missed => "missed an accepted message",
            Fault::Repeated => "got a message twice or out of order",
            Fault::Damaged => "got a damaged message",
        }
    }
}
