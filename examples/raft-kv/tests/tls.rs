//! Mutual TLS between servers and clients.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raft_kv::client::{Client, ClientError};
use raft_kv::protocol::{Operation, ReadConsistency};
use raft_kv::tls::Tls;
use raft_server::internal::{Authority, Credentials};
use tempfile::TempDir;
use test_support::require;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster of two servers, so that every write needs both.
struct Pair {
    directory: TempDir,
    addresses: [String; 2],
    running: Vec<Child>,
}

impl Pair {
    fn start(credentials: Option<&Credentials>) -> Self {
        let held = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = held
            .each_ref()
            .map(|held| held.local_addr().unwrap().to_string());
        drop(held);
        let mut pair = Self {
            directory: TempDir::new().unwrap(),
            running: Vec::new(),
            addresses,
        };
        for id in ["1", "2"] {
            let peers = format!("1={},2={}", pair.addresses[0], pair.addresses[1]);
            let mut command = Command::new(env!("CARGO_BIN_EXE_raft-kv"));
            command.args(["server", "--id", id, "--peers", &peers]);
            command.arg("--data").arg(pair.directory.path().join(id));
            if let Some(credentials) = credentials {
                command.arg("--tls-ca").arg(&credentials.authority);
                command.arg("--tls-cert").arg(&credentials.certificate);
                command.arg("--tls-key").arg(&credentials.key);
            }
            command.stdin(Stdio::null()).stdout(Stdio::null());
            pair.running.push(command.spawn().unwrap());
        }
        pair
    }

    fn client(&self, credentials: Option<&Credentials>) -> Client {
        let tls =
            credentials.map(|of| Tls::from_pem(&of.authority, &of.certificate, &of.key).unwrap());
        Client::new("raft-kv", &self.addresses, TIMEOUT).with_tls(tls.as_ref())
    }

    fn put(&self, credentials: Option<&Credentials>) -> Result<(), ClientError> {
        let (key, value) = (b"colour".as_slice(), b"blue".as_slice());
        let mut client = self.client(credentials);
        client.write(Operation::Put { key, value })?;
        let read = client.get(key, ReadConsistency::Linearizable)?;
        assert_eq!(read.as_deref(), Some(value));
        Ok(())
    }

    /// The reason why a client is refused. It must be a refusal, not a timeout.
    fn client_rejection_reason(&self, credentials: Option<&Credentials>) -> String {
        match self.put(credentials) {
            Err(ClientError::Refused(why)) => why,
            other => panic!("not refused: {other:?}"),
        }
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for child in &mut self.running {
            let _stopped = child.kill().is_err() | child.wait().is_err();
        }
    }
}

#[test]
fn only_clients_certified_by_ca_are_served() {
    let directory = TempDir::new().unwrap();
    let loopback = ["127.0.0.1".to_owned()];
    let authority = Authority::new(&directory.path().join("ours")).unwrap();
    let server = authority.certify("server", &loopback).unwrap();
    let client = authority.certify("client", &[]).unwrap();
    let other = Authority::new(&directory.path().join("theirs")).unwrap();
    let stranger = other.certify("client", &loopback).unwrap();

    let pair = Pair::start(Some(&server));
    pair.put(Some(&client)).unwrap();
    let plain = pair.client_rejection_reason(None);
    assert!(plain.contains("speaks TLS: give --tls-ca"), "{plain}");
    let unknown = pair.client_rejection_reason(Some(&stranger));
    assert!(unknown.contains("invalid peer certificate"), "{unknown}");
    // This client trusts the servers' CA, but its own certificate was issued by a different CA.
    let intruder = Credentials {
        authority: client.authority.clone(),
        ..stranger
    };
    let unwanted = pair.client_rejection_reason(Some(&intruder));
    assert!(unwanted.contains("alert"), "{unwanted}");
}

#[test]
fn running_servers_use_renewed_files() {
    let directory = TempDir::new().unwrap();
    let certify = |client: &str| {
        let authority = Authority::new(directory.path()).unwrap();
        let server = authority.certify("server", &["127.0.0.1".to_owned()]);
        (server.unwrap(), authority.certify(client, &[]).unwrap())
    };
    let (server, old) = certify("old");
    let pair = Pair::start(Some(&server));
    pair.put(Some(&old)).unwrap();
    // Certifying again replaces the CA, as well as the servers' certificate and key.
    let (_, new) = certify("new");
    pair.put(Some(&new)).unwrap();
    let refusal = pair.client_rejection_reason(Some(&old));
    assert!(refusal.contains("alert"), "{refusal}");
}

#[test]
fn plaintext_server_and_wrong_host_are_reported() {
    let directory = TempDir::new().unwrap();
    let authority = Authority::new(directory.path()).unwrap();
    let client = authority.certify("client", &[]).unwrap();
    let plain = Pair::start(None).client_rejection_reason(Some(&client));
    assert!(plain.contains("speaks plain text, not TLS"), "{plain}");
    let elsewhere = authority
        .certify("server", &["10.0.0.1".to_owned()])
        .unwrap();
    let wrong = Pair::start(Some(&elsewhere)).client_rejection_reason(Some(&client));
    assert!(wrong.contains("not valid for name"), "{wrong}");
}

/// Without extensions, `openssl x509 -req` issues a version 1 certificate, which is rejected.
#[test]
fn version_1_certificate_is_rejected_with_advice() {
    require!(program "openssl");
    let directory = TempDir::new().unwrap();
    let openssl = |arguments: &str| {
        let mut command = Command::new("openssl");
        command
            .args(arguments.split(' '))
            .current_dir(directory.path());
        command.stderr(Stdio::null()).status()
    };
    let signed = [
        "req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -days 9 -subj /CN=us",
        "req -newkey rsa:2048 -nodes -keyout c.key -out c.csr -subj /CN=client",
        "x509 -req -in c.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 9 -out c.pem",
    ];
    for arguments in signed {
        assert!(openssl(arguments).unwrap().success(), "{arguments}");
    }
    let file = |name| directory.path().join(name);
    let refused = Tls::from_pem(&file("ca.pem"), &file("c.pem"), &file("c.key")).unwrap_err();
    let refused = anyhow::Error::from(refused);
    let message = format!("{refused:#}");
    assert!(
        message.contains("c.pem") && message.contains("needs version 3"),
        "{message}"
    );
    assert!(message.contains("-extfile"), "{message}");
}
