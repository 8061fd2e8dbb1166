//! Handshakes between a client and a server whose files change.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConnection, Connection, HandshakeKind, ServerConnection};
use tcp_mesh::tls::{Tls, server_name};
use tempfile::TempDir;

thread_local! {
    static WARNINGS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if record.target().starts_with("tcp_mesh") {
            WARNINGS.with_borrow_mut(|all| all.push(record.args().to_string()));
        }
    }

    fn flush(&self) {}
}

#[track_caller]
fn assert_one_warning(part: &str) {
    let all = WARNINGS.take();
    assert!(all.len() == 1 && all[0].contains(part), "{part}: {all:?}");
}

/// An operator's own CA, whose certificates name their hosts.
struct Authority(CertifiedIssuer<'static, KeyPair>);

struct Issued {
    certificate: String,
    key: String,
}

impl Authority {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, host: &str) -> Issued {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([host.into()]).unwrap();
        Issued {
            certificate: params.signed_by(&key, &self.0).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }
}

struct Endpoint {
    dir: TempDir,
    tls: Tls,
    certificate: CertificateDer<'static>,
}

fn files(dir: &Path) -> [PathBuf; 3] {
    ["ca", "certificate", "key"].map(|name| dir.join(name))
}

fn load(dir: &Path) -> Tls {
    let [authority, certificate, key] = files(dir);
    Tls::from_pem(&authority, &certificate, &key).unwrap()
}

fn issue(authority: &Authority) -> Issued {
    authority.issue("localhost")
}

fn der(issued: &Issued) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap()
}

impl Endpoint {
    fn new(trusted: &Authority, issuer: &Authority) -> Self {
        let _set_by_another_test = log::set_logger(&Logger);
        log::set_max_level(log::LevelFilter::Warn);
        let (dir, own) = (TempDir::new().unwrap(), issue(issuer));
        let contents = [&trusted.0.pem(), &own.certificate, &own.key];
        for (path, text) in files(dir.path()).iter().zip(contents) {
            fs::write(path, text).unwrap();
        }
        Self {
            tls: load(dir.path()),
            certificate: der(&own),
            dir,
        }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn renew(&self, issuer: &Authority) -> CertificateDer<'static> {
        let new = issue(issuer);
        self.write("certificate", &new.certificate);
        self.write("key", &new.key);
        der(&new)
    }
}

fn cluster() -> (Authority, [Endpoint; 2]) {
    let authority = Authority::new("old CA");
    let endpoints = [(); 2].map(|()| Endpoint::new(&authority, &authority));
    (authority, endpoints)
}

/// Returns the certificates of the client and of the server, each as the other has received it.
fn handshake(client: &Tls, server: &Tls) -> Result<[CertificateDer<'static>; 2], rustls::Error> {
    let name = server_name("localhost:1").unwrap();
    let mut from = Connection::from(ClientConnection::new(client.client_config(), name)?);
    let mut to = Connection::from(ServerConnection::new(server.server_config())?);
    // Run four flights. The fourth carries the tickets with which a later handshake may resume this
    // session.
    for _ in 0..4 {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            to.read_tls(&mut unread).unwrap();
            to.process_new_packets()?;
        }
        (from, to) = (to, from);
    }
    assert!(!from.is_handshaking() && !to.is_handshaking());
    // Only a full handshake checks that the certificates are still valid.
    assert_eq!(from.handshake_kind(), Some(HandshakeKind::Full));
    Ok([to, from].map(|side| side.peer_certificates().unwrap()[0].clone()))
}

#[test]
fn renewed_certificates_are_used_from_the_next_handshake() {
    let (authority, [client, server]) = cluster();
    let connect = || handshake(&client.tls, &server.tls).unwrap();
    assert_eq!(
        connect(),
        [&client, &server].map(|it| it.certificate.clone())
    );
    let of_server = server.renew(&authority);
    assert_eq!(connect(), [client.certificate.clone(), of_server.clone()]);
    let of_client = client.renew(&authority);
    assert_eq!(connect(), [of_client, of_server]);
    assert_eq!(WARNINGS.take(), [""; 0]);
}

#[test]
fn authority_is_replaced_without_a_failed_handshake() {
    let (old, [client, server]) = cluster();
    let (new, retired) = (Authority::new("new CA"), Endpoint::new(&old, &old));
    let [old_pem, new_pem] = [&old, &new].map(|it| it.0.pem());
    for endpoint in [&client, &server, &retired] {
        endpoint.write("ca", &format!("{old_pem}{new_pem}"));
        handshake(&client.tls, &server.tls).unwrap();
    }
    let renewed = [&client, &server].map(|endpoint| endpoint.renew(&new));
    handshake(&retired.tls, &server.tls).unwrap();
    handshake(&client.tls, &retired.tls).unwrap();
    for endpoint in [&client, &server] {
        endpoint.write("ca", &new_pem);
        assert_eq!(handshake(&client.tls, &server.tls).unwrap(), renewed);
    }
    // An endpoint of the retired CA must be rejected, even if it tries to resume an earlier
    // session.
    handshake(&retired.tls, &server.tls).unwrap_err();
    handshake(&client.tls, &retired.tls).unwrap_err();
}

#[test]
fn unfinished_renewal_keeps_the_old_pair_and_warns_once() {
    let (authority, [client, server]) = cluster();
    let served = || handshake(&client.tls, &server.tls).unwrap()[1].clone();
    let new = issue(&authority);
    for (name, text, reason) in [
        ("certificate", "", "no PEM certificate"),
        ("certificate", &new.certificate[..200], "certificate: "),
        ("certificate", &new.certificate, "certificate and "),
        ("key", &new.key[..100], "no PEM key"),
    ] {
        server.write(name, text);
        assert_eq!(
            [served(), served()],
            [(); 2].map(|()| server.certificate.clone())
        );
        assert_one_warning(reason);
    }
    server.write("key", &new.key);
    assert_eq!(served(), der(&new));
    assert_eq!(WARNINGS.take(), [""; 0]);
}

#[test]
fn previous_credentials_stay_in_use_if_files_are_damaged_or_missing() {
    let (authority, [client, server]) = cluster();
    client.write("ca", &authority.0.pem()[..200]);
    let renewed = client.renew(&authority);
    assert_eq!(handshake(&client.tls, &server.tls).unwrap()[0], renewed);
    assert_one_warning("ca: ");
    fs::remove_dir_all(&client.dir).unwrap();
    assert_eq!(handshake(&client.tls, &server.tls).unwrap()[0], renewed);
    assert_one_warning("ca: ");
}

#[test]
fn certificate_from_new_ca_is_used_only_once_that_ca_is_trusted() {
    let (_, [client, server]) = cluster();
    let new = Authority::new("new CA");
    let renewed = server.renew(&new);
    assert_eq!(
        handshake(&client.tls, &server.tls).unwrap()[1],
        server.certificate
    );
    assert_one_warning("rejects it");
    server.write("ca", &new.0.pem());
    let client = Endpoint::new(&new, &new);
    assert_eq!(handshake(&client.tls, &server.tls).unwrap()[1], renewed);
}

#[test]
fn renewal_that_drops_a_name_or_the_issuing_ca_is_accepted_with_a_warning() {
    let (authority, [client, server]) = cluster();
    let moved = authority.issue("other.example");
    server.write("certificate", &moved.certificate);
    server.write("key", &moved.key);
    handshake(&client.tls, &server.tls).unwrap_err();
    assert_one_warning("localhost");
    server.renew(&authority);
    handshake(&client.tls, &server.tls).unwrap();
    assert_one_warning("other.example");

    let stranger = Authority::new("another CA");
    server.write("ca", &stranger.0.pem());
    for _ in 0..2 {
        handshake(&client.tls, &server.tls).unwrap_err();
    }
    assert_one_warning("no longer valid for a TLS client and a TLS server");
}

#[test]
fn expired_certificate_is_reported_when_it_is_loaded() {
    let (_, [client, server]) = cluster();
    let mut params = CertificateParams::new(["localhost".into()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let key = KeyPair::generate().unwrap();
    server.write("certificate", &params.self_signed(&key).unwrap().pem());
    server.write("key", &key.serialize_pem());
    let expired = load(server.dir.path());
    assert_one_warning("has expired");
    handshake(&client.tls, &expired).unwrap_err();
}

#[test]
fn clients_and_servers_may_have_different_authorities() {
    let [of_clients, of_servers] = ["clients", "servers"].map(Authority::new);
    let client = Endpoint::new(&of_servers, &of_clients);
    let server = Endpoint::new(&of_clients, &of_servers);
    let renewed = [client.renew(&of_clients), server.renew(&of_servers)];
    assert_eq!(handshake(&client.tls, &server.tls).unwrap(), renewed);
}

/// Follows the steps in the README of `cluster-credentials`.
#[test]
fn issued_credentials_are_replaced_without_a_failed_handshake() {
    let root = TempDir::new().unwrap();
    let [a, b, old, new] = ["a", "b", "old", "new"].map(|name| root.path().join(name));
    let read = |directory: &Path, name| fs::read(directory.join(name)).unwrap();
    for directory in [&a, &b, &old, &new] {
        tcp_mesh::issue_credentials(directory).unwrap();
    }
    for name in ["ca.crt", "tls.crt", "tls.key"] {
        fs::write(a.join(name), read(&old, name)).unwrap();
        fs::write(b.join(name), read(&old, name)).unwrap();
    }
    let [of_a, of_b, retired] = [&a, &b, &old].map(|it| Tls::from_directory(it).unwrap());
    let both = [read(&old, "ca.crt"), read(&new, "ca.crt")].concat();
    for (name, bytes) in [
        ("ca.crt", both),
        ("tls.crt", read(&new, "tls.crt")),
        ("tls.key", read(&new, "tls.key")),
        ("ca.crt", read(&new, "ca.crt")),
    ] {
        for host in [&a, &b] {
            fs::write(host.join(name), &bytes).unwrap();
            handshake(&of_a, &of_b).unwrap();
            handshake(&of_b, &of_a).unwrap();
        }
    }
    handshake(&retired, &of_a).unwrap_err();
}

#[cfg(unix)]
#[test]
fn key_that_all_users_can_read_is_refused() {
    use std::os::unix::fs::PermissionsExt;

    let root = TempDir::new().unwrap();
    let directory = root.path().join("ours");
    tcp_mesh::issue_credentials(&directory).unwrap();
    fs::set_permissions(directory.join("tls.key"), PermissionsExt::from_mode(0o644)).unwrap();
    Tls::from_directory(&directory).unwrap();
    fs::set_permissions(&directory, PermissionsExt::from_mode(0o755)).unwrap();
    let error = Tls::from_directory(&directory).unwrap_err().to_string();
    assert!(error.contains("tls.key: all users can read"), "{error}");
}

/// The key file may be a pipe, such as a shell's `<(decrypt key)`.
#[cfg(target_os = "linux")]
#[test]
fn key_file_that_is_a_pipe_is_read_only_once() {
    use std::os::fd::AsRawFd;

    let (_, [client, server]) = cluster();
    let [authority, certificate, key] = files(server.dir.path());
    let (reader, mut writer) = io::pipe().unwrap();
    io::Write::write_all(&mut writer, &fs::read(key).unwrap()).unwrap();
    drop(writer);
    let pipe = format!("/proc/self/fd/{}", reader.as_raw_fd());
    let tls = Tls::from_pem(&authority, &certificate, pipe.as_ref()).unwrap();
    handshake(&client.tls, &tls).unwrap();
    assert_eq!(WARNINGS.take(), [""; 0]);
}
