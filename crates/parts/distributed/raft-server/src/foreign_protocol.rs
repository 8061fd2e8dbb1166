//! Detects HTTP and Redis clients that connect by mistake, to send them an error in their own
//! protocol.

/// A protocol that the server does not speak, but detects in order to send a helpful error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForeignProtocol {
    Http,
    Redis,
}

impl ForeignProtocol {
    /// Guesses the protocol from the first bytes. A valid frame never matches: four bytes of text,
    /// read as its length, exceed the maximum.
    pub(crate) fn detect(input: &[u8]) -> Option<Self> {
        let first = input.first_chunk::<4>()?;
        let is_text = |byte: &u8| byte.is_ascii_graphic() || b" \r\n".contains(byte);
        let methods = [b"GET ", b"HEAD", b"POST", b"PUT ", b"OPTI"];
        match first {
            _ if !first.iter().all(is_text) => None,
            // A Redis inline command can also start with `GET `.
            _ if methods.contains(&first) && input.windows(5).any(|it| it == b"HTTP/") => {
                Some(Self::Http)
            }
            _ => Some(Self::Redis),
        }
    }

    /// Describes the rejected client for the server's log.
    pub(crate) fn describe(self, clients: &str) -> String {
        match self {
            Self::Http => "an HTTP client: /metrics is served at the --metrics address".to_owned(),
            Self::Redis => {
                format!("a Redis client: this port only serves {clients}")
            }
        }
    }

    /// The error to send to the client.
    pub(crate) fn error_response(self, program: &str) -> String {
        match self {
            Self::Http => {
                format!(
                    "HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nThis port of {program} does not speak HTTP.\r\n"
                )
            }
            Self::Redis => {
                format!("-ERR this is {program}, which does not speak Redis' protocol\r\n")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;
    use crate::protocol::Hello;

    #[test]
    fn detects_http_and_redis_clients() {
        for (input, expected) in [
            (&b"*1\r\n$4\r\nPING\r\n"[..], Some(ForeignProtocol::Redis)),
            (b"PING\r\n", Some(ForeignProtocol::Redis)),
            (b"GET k\r\n", Some(ForeignProtocol::Redis)),
            (b"GET / HTTP/1.1\r\n", Some(ForeignProtocol::Http)),
            (b"*1\r", None),
        ] {
            assert_eq!(ForeignProtocol::detect(input), expected, "{input:?}");
        }
        let mut hello = Vec::new();
        let cluster = "example".to_owned();
        frame::push(&Hello::Client { cluster }, &mut hello).unwrap();
        assert_eq!(ForeignProtocol::detect(&hello), None);
        // The maximum frame length is not mistaken for text.
        let length = u32::try_from(frame::PAYLOAD_MAX).unwrap().to_le_bytes();
        assert_eq!(ForeignProtocol::detect(&length), None);
    }
}
