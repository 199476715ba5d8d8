//! The subprotocols with groups, acknowledgements and, if reliable, recovery of lost connections.

/// A WebSocket subprotocol (RFC 6455 section 1.9).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Subprotocol {
    Json,
    ReliableJson,
    Protobuf,
    ReliableProtobuf,
}

/// The format of a subprotocol's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// JSON in text messages.
    Json,
    /// Protocol buffers in binary messages.
    Protobuf,
}

impl Subprotocol {
    pub const ALL: [Subprotocol; 4] = [
        Subprotocol::Json,
        Subprotocol::ReliableJson,
        Subprotocol::Protobuf,
        Subprotocol::ReliableProtobuf,
    ];

    /// Ignores case. The handshake's response must repeat the name as the client wrote it.
    pub fn named(name: &str) -> Option<Subprotocol> {
        Subprotocol::ALL.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name))
    }

    pub fn name(self) -> &'static str {
        match self {
            Subprotocol::Json => "json.webpubsub.azure.v1",
            Subprotocol::ReliableJson => "json.reliable.webpubsub.azure.v1",
            Subprotocol::Protobuf => "protobuf.webpubsub.azure.v1",
            Subprotocol::ReliableProtobuf => "protobuf.reliable.webpubsub.azure.v1",
        }
    }

    /// Whether published messages are numbered, acknowledged, and sent again after a reconnection.
    pub fn is_reliable(self) -> bool {
        matches!(self, Subprotocol::ReliableJson | Subprotocol::ReliableProtobuf)
    }

    pub fn encoding(self) -> Encoding {
        match self {
            Subprotocol::Json | Subprotocol::ReliableJson => Encoding::Json,
            Subprotocol::Protobuf | Subprotocol::ReliableProtobuf => Encoding::Protobuf,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subprotocols_are_found_by_name_without_regard_to_case() {
        for (name, encoding, is_reliable) in [
            ("json.webpubsub.azure.v1", Encoding::Json, false),
            ("JSON.Reliable.WebPubSub.Azure.v1", Encoding::Json, true),
            ("protobuf.webpubsub.azure.v1", Encoding::Protobuf, false),
            ("protobuf.reliable.webpubsub.azure.V1", Encoding::Protobuf, true),
        ] {
            let protocol = Subprotocol::named(name).unwrap();
            assert_eq!((protocol.encoding(), protocol.is_reliable()), (encoding, is_reliable));
        }
        for name in ["", "json", "json.webpubsub.azure.v2", " json.webpubsub.azure.v1"] {
            assert_eq!(Subprotocol::named(name), None, "{name}");
        }
    }
}
