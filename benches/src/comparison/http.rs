//! A cheap HTTP/1.1 client with one request at a time, so that the servers get most of the machine.

use std::io;

use bytes::{Bytes, BytesMut};

use crate::stream::Stream;

const READ_BYTES: usize = 1024;
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

pub struct Http {
    stream: Stream,
    received: BytesMut,
}

/// The bytes of a POST request. Each of the `headers` ends with a line break.
pub fn post(path: &str, headers: &str, body: &str) -> Bytes {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nHost: any\r\n{headers}Content-Length: {length}\r\n\r\n{body}")
        .into()
}

impl Http {
    pub fn new(stream: Stream) -> Http {
        Http { stream, received: BytesMut::new() }
    }

    /// Returns the body of the response. A status other than 2xx is an error, and so is an error in Centrifugo's body.
    pub async fn call(&mut self, request: &[u8]) -> io::Result<Bytes> {
        self.stream.write_all(request).await?;
        loop {
            if let Some((head, body)) = take(&mut self.received) {
                if head.starts_with(b"HTTP/1.1 2") && !body.starts_with(br#"{"error""#) {
                    return Ok(body);
                }
                return Err(io::Error::other(String::from_utf8_lossy(&[head, body].concat())));
            }
            if self.received.len() > RESPONSE_BYTES_MAX {
                return Err(io::Error::other("the response is too long"));
            }
            self.received.reserve(READ_BYTES);
            self.stream.read(&mut self.received).await?;
        }
    }
}

/// Takes the head and the body of the next response, if it is complete.
fn take(received: &mut BytesMut) -> Option<(Bytes, Bytes)> {
    let head_bytes = received.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
    let head = str::from_utf8(&received[..head_bytes]).ok()?;
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let body_bytes = length.map_or(Ok(0), |(_, length)| length.parse()).ok()?;
    (received.len() >= head_bytes + body_bytes)
        .then(|| (received.split_to(head_bytes).freeze(), received.split_to(body_bytes).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_taken_once_its_body_is_complete() {
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n";
        let mut received = BytesMut::from(&*format!("{head}{{"));
        assert_eq!(take(&mut received), None);
        received.extend_from_slice(b"}");
        assert_eq!(take(&mut received), Some((head.into(), "{}".into())));
        assert!(received.is_empty());
    }
}
