//! Clients that count their messages. A message begins with `#` and its number, so it is found in any envelope.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::centrifugo;
use crate::client::Client;
use crate::groups::{PAYLOAD_BYTES, Received};

const MARK: u8 = b'#';
const ARRIVAL_MAX: Duration = Duration::from_secs(60);

/// Dropping it closes the clients.
#[derive(Default)]
pub struct Readers {
    received: Arc<Received>,
    tasks: JoinSet<io::Result<()>>,
}

/// The text of a message.
pub fn payload(number: u64) -> String {
    format!("{:x<PAYLOAD_BYTES$}", format!("{}{number}", char::from(MARK)))
}

impl Readers {
    /// With `next`, the client must get the message with this number, and then each later one once and in order.
    /// Returns the count of this client alone.
    pub fn add(
        &mut self,
        (mut client, mut frames): (Client, Bytes),
        mut next: Option<u64>,
    ) -> Arc<Received> {
        let own = Arc::<Received>::default();
        let counts = [self.received.clone(), own.clone()];
        self.tasks.spawn(async move {
            loop {
                centrifugo::answer_ping(&mut client, &frames).await?;
                let messages = count(&frames, &mut next)?;
                counts.iter().for_each(|received| received.add(messages));
                frames = client.next().await?;
            }
        });
        own
    }

    pub fn received(&self) -> u64 {
        self.received.count.load(Ordering::SeqCst)
    }

    /// Waits until all clients together have this many messages. Fails if they have more, or if one has failed.
    pub async fn reach(&mut self, expected: u64) -> io::Result<()> {
        tokio::select! {
            biased;
            Some(ended) = self.tasks.join_next() => ended??,
            _ = tokio::time::timeout(ARRIVAL_MAX, self.received.reach(expected)) => (),
        }
        match self.received() {
            received if received == expected => Ok(()),
            received => {
                Err(io::Error::other(format!("received {received} of {expected} messages")))
            }
        }
    }
}

fn count(frames: &[u8], next: &mut Option<u64>) -> io::Result<u64> {
    let mut count = 0;
    for message in frames.split(|byte| *byte == MARK).skip(1) {
        count += 1;
        let Some(expected) = next else { continue };
        let digits = message.iter().take_while(|byte| byte.is_ascii_digit());
        let number = digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'));
        if number != *expected {
            return Err(io::Error::other(format!(
                "received message {number} instead of {expected}"
            )));
        }
        *expected += 1;
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_or_a_repeat_is_an_error() {
        let read = |numbers: &[u64]| {
            let message = |number: &u64| format!(r#"{{"data":"{}"}}"#, payload(*number));
            count(numbers.iter().map(message).collect::<String>().as_bytes(), &mut Some(9)).ok()
        };
        assert_eq!([read(&[9, 10, 11]), read(&[9, 11]), read(&[9, 9])], [Some(3), None, None]);
        assert_eq!(payload(12).len(), PAYLOAD_BYTES);
    }
}
