//! Checks the name in a server's certificate.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

/// A certificate with this name is valid for every host of its cluster. Each member may do all that
/// the others may, so names of hosts would protect nothing, and members could not move.
pub(crate) const MEMBER_NAME: &str = "softmetal-cluster";

/// Makes all the usual checks, but accepts [`MEMBER_NAME`] in place of the host's name.
#[derive(Debug)]
pub(super) struct MemberVerifier(pub(super) Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let member = ServerName::try_from(MEMBER_NAME).expect("a valid DNS name");
        let verify = |name| {
            self.0
                .verify_server_cert(certificate, issuers, name, ocsp_response, now)
        };
        verify(&member).or_else(|_| verify(host))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
