//! The TCP socket below a client's byte stream.

use posthorn_fabric::PeerStream;
use posthorn_tls::TlsStream;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// A byte stream that may run over a TCP socket of this node.
pub(crate) trait OverTcp {
    /// Returns the TCP socket. `None` for a stream in memory, or through another node.
    fn tcp(&self) -> Option<&TcpStream>;
}

/// A stream that can carry a client's connection: TCP, TLS, or a relay from another node.
pub(crate) trait ByteStream:
    AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static
{
}

impl<S: AsyncRead + AsyncWrite + OverTcp + Unpin + Send + 'static> ByteStream for S {}

impl OverTcp for TcpStream {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl OverTcp for TlsStream<TcpStream> {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self.get_ref())
    }
}

impl OverTcp for PeerStream {
    fn tcp(&self) -> Option<&TcpStream> {
        None
    }
}

/// The number of unsent bytes below which the kernel has sent nearly everything.
#[cfg(target_os = "linux")]
const FEW_UNSENT_BYTES: u32 = 16 * 1024;

/// Makes the next write wait until the kernel has sent nearly all earlier bytes. By default, the
/// kernel would take megabytes.
#[cfg(target_os = "linux")]
pub(crate) fn limit_unsent(tcp: &TcpStream) {
    let _ = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(FEW_UNSENT_BYTES);
    // A write would still fill the kernel's last buffer, of up to 64 KiB. Only a poll applies the
    // limit exactly.
    let _ = tcp.try_io(tokio::io::Interest::WRITABLE, || {
        if is_blocked(tcp) { Err(std::io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
    });
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn limit_unsent(_tcp: &TcpStream) {}

/// Returns an upper bound for the bytes that the kernel has taken and not sent: 0 if it has sent
/// nearly all, and otherwise the size of its buffer. The exact number would need unsafe code.
#[cfg(target_os = "linux")]
pub(crate) fn unsent_bytes_max(tcp: &TcpStream) -> usize {
    let socket = socket2::SockRef::from(tcp);
    let Ok(usual_limit) = socket.tcp_notsent_lowat() else { return 0 };
    let _ = socket.set_tcp_notsent_lowat(FEW_UNSENT_BYTES);
    let has_unsent = is_blocked(tcp);
    let _ = socket.set_tcp_notsent_lowat(usual_limit);
    if has_unsent { socket.send_buffer_size().unwrap_or(0) } else { 0 }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn unsent_bytes_max(_tcp: &TcpStream) -> usize {
    0
}

/// Makes the kernel reset the connection when the socket is closed, instead of sending the rest.
pub(crate) fn reset_on_close(tcp: &TcpStream) {
    // This fails only if the connection has ended already.
    let _ = tcp.set_zero_linger();
}

/// Whether the kernel reports that the socket is not writable.
#[cfg(target_os = "linux")]
fn is_blocked(tcp: &TcpStream) -> bool {
    use std::os::fd::AsFd as _;

    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    poll(&mut [PollFd::new(tcp.as_fd(), PollFlags::POLLOUT)], PollTimeout::ZERO) == Ok(0)
}
