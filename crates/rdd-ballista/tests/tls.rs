//! Mutual TLS on every port.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rdd::internal::cluster_protocol::{Credentials, Gateway, Request, Status};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tcp_mesh::{Security, issue_credentials};
use test_support::{SECOND_ADDRESS, assert_private, require, run_with_second_address};

use crate::support::{SERVER, Server, as_user, program, succeed, wait_until};

/// Connects to a server over TLS, and returns whether the server sends any data. The client trusts
/// the CA in the directory `trusted`, and presents the certificate in `own`, if given.
fn is_served(address: &str, trusted: &Path, own: Option<&Path>) -> bool {
    let certificate = |path| CertificateDer::from_pem_file(path).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(trusted.join("ca.crt"))).unwrap();
    #[expect(deprecated, reason = "the build has only one provider")]
    let builder = rustls::ClientConfig::builder().with_root_certificates(roots);
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let key = PrivateKeyDer::from_pem_file(own.join("tls.key")).unwrap();
            builder
                .with_client_auth_cert(vec![certificate(own.join("tls.crt"))], key)
                .unwrap()
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    let session =
        rustls::ClientConnection::new(Arc::new(config), "softmetal-cluster".try_into().unwrap());
    // An HTTP/2 server begins with its SETTINGS (RFC 9113, 3.4), and the gateway with a greeting.
    let socket = TcpStream::connect(address).unwrap();
    let mut stream = rustls::StreamOwned::new(session.unwrap(), socket);
    stream.read_exact(&mut [0; 8]).is_ok()
}

#[test]
fn each_port_on_a_second_address_needs_the_credentials() {
    require!(program "ss");
    run_with_second_address(check_each_port);
}

fn check_each_port() {
    let home = tempfile::tempdir().unwrap();
    let [own, foreign] = ["own", "foreign"].map(|name| home.path().join(name));
    issue_credentials(&own).unwrap();
    issue_credentials(&foreign).unwrap();
    let mut command = as_user(home.path(), SERVER);
    command.args(["cluster", "--listen", &format!("{SECOND_ADDRESS}:50050")]);
    for value in ["", "insecure"] {
        let ended = command.env(Security::VARIABLE, value).output().unwrap();
        let refusal = String::from_utf8_lossy(&ended.stderr);
        assert!(
            !ended.status.success() && refusal.contains("`cluster-credentials "),
            "{refusal}"
        );
    }
    let mut cluster = Server::start(command.env(Security::VARIABLE, &own));
    cluster.first_line();

    // Get the ports from the kernel, so that any port that Ballista opens by itself is tested too.
    let pid = cluster.child.id();
    let children = succeed(Command::new("pgrep").arg(format!("--parent={pid}")));
    let owners = Vec::from_iter(
        format!("{children}{pid}")
            .lines()
            .map(|pid| format!("pid={pid},")),
    );
    let sockets = succeed(Command::new("ss").arg("-Htlnp"));
    let sockets = sockets
        .lines()
        .filter(|line| owners.iter().any(|owner| line.contains(owner)));
    let ports = Vec::from_iter(sockets.map(|line| line.split_whitespace().nth(3).unwrap()));
    assert_eq!(ports.len(), 4, "{ports:?}");

    for port in ports {
        assert!(is_served(port, &own, Some(&own)), "{port}");
        assert!(!is_served(port, &own, None), "{port}");
        assert!(!is_served(port, &own, Some(&foreign)), "{port}");

        let mut socket = TcpStream::connect(port).unwrap();
        socket
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .unwrap();
        let mut reply = Vec::new();
        // The server may reset the connection. 21 is the record type of a TLS alert.
        let _ = socket.read_to_end(&mut reply);
        assert!(
            matches!(reply[..], [] | [21, _, _, 0, 2, _, _]),
            "{port}: {reply:?}"
        );
    }
}

#[test]
fn copied_credentials_admit_another_host() {
    let (cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let other = tempfile::tempdir().unwrap();
    let mut pagerank = as_user(other.path(), program("pagerank"));
    pagerank.args(["--edges=1000", "--iterations=1", "--address", &address]);
    let refusal = String::from_utf8(pagerank.output().unwrap().stderr).unwrap();
    assert!(refusal.contains("`cluster-credentials "), "{refusal}");

    let own = cluster.credentials().directory;
    assert_private(&own);
    succeed(Command::new("cp").arg("-rp").arg(own).arg(other.path()));
    let _executor = Server::start(as_user(other.path(), SERVER).args(["executor", &address]));
    let mut gateway = cluster.connect(&address);
    wait_until(|| gateway.call::<Status>(&Request::Status).unwrap().slots > 0);
    succeed(&mut pagerank);
}

#[test]
fn client_never_falls_back_to_plain_tcp() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut socket, _) = listener.accept()?;
        socket.write_all(b"rdd-gw/3")?;
        socket.read_to_end(&mut Vec::new())
    });
    let directory = tempfile::tempdir().unwrap();
    issue_credentials(directory.path()).unwrap();
    let credentials = Credentials::load(directory.path().into()).unwrap();
    let error = Gateway::connect(&address, &credentials).unwrap_err();
    assert!(error.to_string().contains("does not use TLS"), "{error}");
}

#[test]
fn user_without_a_configuration_directory_gets_temporary_credentials() {
    let mut command = as_user(Path::new("/dev/null"), SERVER);
    command.args(["cluster", "--listen=127.0.0.1:0", "--", "sh", "-c"]);
    succeed(
        command
            .arg("test -f \"$SOFTMETAL_CREDENTIALS/tls.key\"")
            .stdin(Stdio::null()),
    );
}
