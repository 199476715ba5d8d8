//! The web page that has made a request, and what it may do.
//!
//! A browser omits `Origin` for a page of the server itself, and for a page that will not read the response: an image, a frame,
//! or `fetch` with the mode `no-cors`. It still sends cookies. `Sec-Fetch-Site` tells these cases apart. Browsers send that
//! only to secure servers. For others, `Referer` is all there is.

use posthorn_api_gateway::address::without_default_port;
use posthorn_api_gateway::event::handshake::HandshakeParts;

use crate::origin::OriginRules;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Page<'a> {
    /// The client is no browser, or its page is from this server.
    Unnamed,
    /// A page of another origin, which the browser does not name.
    Hidden,
    Named {
        origin: &'a str,
        /// Whether the page is from the host that the request names.
        is_own: bool,
    },
}

impl<'a> Page<'a> {
    pub fn of(parts: &'a HandshakeParts) -> Page<'a> {
        if let Some(origin) = parts.header("origin") {
            return Page::Named { origin, is_own: is_own(origin, parts) };
        }
        match (parts.header("sec-fetch-site"), parts.header("sec-fetch-mode")) {
            (Some("same-origin" | "none"), _) => Page::Unnamed,
            (Some(_), _) | (None, Some("no-cors")) => Page::Hidden,
            (None, _) => match referrer(parts) {
                Some(origin) if !is_own(origin, parts) => Page::Named { origin, is_own: false },
                _ => Page::Unnamed,
            },
        }
    }

    pub fn may_connect(self, rules: &OriginRules) -> bool {
        match self {
            Page::Unnamed => true,
            Page::Hidden => rules.allows_all(),
            Page::Named { origin, .. } => rules.check(origin).is_ok(),
        }
    }

    /// Browsers add cookies to the requests of any page, so a stage that allows all pages must not trust them.
    pub fn may_use_cookies(self, rules: Option<&OriginRules>) -> bool {
        match self {
            Page::Unnamed => true,
            Page::Hidden => false,
            Page::Named { origin, is_own } => {
                is_own || rules.is_some_and(|rules| rules.names(origin))
            }
        }
    }
}

/// The origin in `Referer`. A browser's WebSocket always has `Origin`, so it does not count there.
fn referrer(parts: &HandshakeParts) -> Option<&str> {
    let url = parts.header("referer").filter(|_| parts.header("sec-websocket-key").is_none())?;
    let host_at = url.find("://")? + "://".len();
    Some(url[host_at..].find('/').map_or(url, |length| &url[..host_at + length]))
}

fn is_own(origin: &str, parts: &HandshakeParts) -> bool {
    let is_secure = origin.starts_with("https://");
    let host = parts.header("host").map(|host| without_default_port(host, is_secure));
    let is_same = origin.split_once("://").zip(host).is_some_and(|((scheme, own), host)| {
        matches!(scheme, "http" | "https") && own.eq_ignore_ascii_case(host)
    });
    // The node may not know that a proxy has ended TLS, so a secure page always counts.
    is_same && (is_secure || !parts.is_secure)
}
