//! The credentials for [`Security::Tls`](crate::Security::Tls).

pub use tcp_mesh::tls::Tls;
pub(crate) use tcp_mesh::tls::describe_error;

/// Whether a connection starts with the header of a TLS handshake or alert record.
pub(crate) fn is_tls(bytes: &[u8]) -> bool {
    matches!(bytes, [0x15 | 0x16, 3, 1..=4, ..])
}
