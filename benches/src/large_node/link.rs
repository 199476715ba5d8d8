//! Messages between the generator and a process that holds clients. They have their own threads, so a busy node still answers.
//!
//! The queues need no limit, because each client has at most one order and two events on their way.

use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::observer::Longest;

/// Messages wait this long for others, so that they share a system call.
const LINGER: Duration = Duration::from_millis(1);

#[derive(Serialize, Deserialize)]
pub enum Order {
    Dial(Dial),
    TakeLongest,
}

/// One attempt of a client to connect or to return.
#[derive(Serialize, Deserialize)]
pub struct Dial {
    pub client: u32,
    pub node: usize,
    pub path: String,
    /// The client's row of the ledger.
    pub row: Box<[u64]>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    Started {
        ledger_address: u64,
    },
    /// Only a new reliable connection has a path.
    Opened {
        client: u32,
        return_path: Option<Box<str>>,
    },
    /// A stream has ended, during or after its handshake.
    Ended {
        client: u32,
        close_code: Option<u16>,
        row: Box<[u64]>,
    },
    Longest(Longest),
    /// The node has shut down, and its process waits to be killed.
    Drained,
}

pub fn sender<T: Serialize + Send + 'static>(stream: &UnixStream) -> io::Result<Sender<T>> {
    let (sender, messages) = mpsc::channel();
    let mut stream = BufWriter::new(stream.try_clone()?);
    std::thread::Builder::new().name("link-send".to_owned()).spawn(move || {
        while let Ok(first) = messages.recv() {
            std::thread::sleep(LINGER);
            for message in std::iter::once(first).chain(messages.try_iter()) {
                serde_json::to_writer(&mut stream, &message)?;
                stream.write_all(b"\n")?;
            }
            stream.flush()?;
        }
        io::Result::Ok(())
    })?;
    Ok(sender)
}

/// Calls `on_message` until the other process ends, and then drops it.
pub fn receive<T: DeserializeOwned + 'static>(
    stream: UnixStream,
    on_message: impl FnMut(T) + Send + 'static,
) -> io::Result<()> {
    let lines = BufReader::new(stream).lines();
    let messages = lines.map_while(|line| serde_json::from_str(&line.ok()?).ok());
    let thread = std::thread::Builder::new().name("link-receive".to_owned());
    thread.spawn(move || messages.for_each(on_message)).map(drop)
}
