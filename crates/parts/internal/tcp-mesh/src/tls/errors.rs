//! Explains why TLS has failed.

use std::io::{self, ErrorKind};

use rustls::{CertificateError, Error};

const ADVICE: &str = "give both sides the same credentials";

/// Adds the likely cause to the error of a handshake. A rejected certificate becomes
/// `PermissionDenied`.
#[must_use]
pub fn explain_error(error: io::Error) -> io::Error {
    if let Some(cause) = error.get_ref().and_then(|inner| inner.downcast_ref()) {
        let kind = match cause {
            Error::InvalidMessage(_) => ErrorKind::InvalidData,
            _ => ErrorKind::PermissionDenied,
        };
        return io::Error::new(kind, format!("TLS: {}", describe_error(cause)));
    }
    match error.kind() {
        kind @ (ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
            let text = format!("the other side has left the TLS handshake: {ADVICE}");
            io::Error::new(kind, text)
        }
        _ => error,
    }
}

/// Describes a TLS error, with advice for common mistakes.
#[must_use]
pub fn describe_error(error: &Error) -> String {
    // These errors come from webpki, which is not a direct dependency, so match their names.
    let cause = format!("{error:?}");
    if cause.contains("UnsupportedCertVersion") {
        return "the certificate has version 1, but TLS needs version 3. Run `openssl x509 -req` \
                with -extfile FILE, where FILE has a line such as subjectAltName=IP:127.0.0.1"
            .to_owned();
    }
    if cause.contains("CaUsedAsEndEntity") {
        return "a CA certificate cannot identify a server or client: use the CA to sign a \
                separate certificate for each"
            .to_owned();
    }
    match error {
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => format!("the certificate is of another cluster ({error})"),
        Error::AlertReceived(_) => {
            format!("the other side rejects these credentials ({error}): {ADVICE}")
        }
        Error::InvalidMessage(_) => format!("the other side does not use TLS: {ADVICE}"),
        _ => error.to_string(),
    }
}
