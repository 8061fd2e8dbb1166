//! Mutual TLS on every port.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rdd::internal::cluster_protocol::{
    CredentialsDirectory, Gateway, Request, Status, parse_address, send,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use test_support::require;

use crate::support::{SERVER, Server, as_user, program, succeed, wait_until};

fn issue(configuration: &Path, target: &Path) {
    succeed(
        as_user(configuration, SERVER)
            .arg("credentials")
            .arg(target),
    );
}

/// Connects to a server over TLS, and returns whether the server sends any data. The client trusts
/// the CA in the directory `trusted`, and presents the certificate in `own`, if given.
fn is_served(address: &str, is_gateway: bool, trusted: &Path, own: Option<&Path>) -> bool {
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
        rustls::ClientConnection::new(Arc::new(config), "rdd-ballista".try_into().unwrap());
    // An HTTP/2 server begins with its SETTINGS (RFC 9113, 3.4), and the gateway with a greeting.
    let mut stream = rustls::StreamOwned::new(session.unwrap(), connect(address, is_gateway));
    stream.read_exact(&mut [0; 8]).is_ok()
}

fn connect(address: &str, is_gateway: bool) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    if is_gateway {
        socket.write_all(b"rdd-gw/2").unwrap();
        socket.read_exact(&mut [0; 8]).unwrap();
    }
    socket
}

#[test]
fn each_port_of_a_default_cluster_refuses_other_clients() {
    require!(program "ss");
    let (cluster, address) = Server::cluster("127.0.0.1:0", "2");
    let gateway = parse_address(&address).unwrap();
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

    let (own, other) = (
        cluster.credentials().path.unwrap(),
        tempfile::tempdir().unwrap(),
    );
    let foreign = other.path().join("issued");
    issue(other.path(), &foreign);
    for port in ports {
        let is_gateway = port == gateway;
        assert!(is_served(port, is_gateway, &own, Some(&own)), "{port}");
        assert!(!is_served(port, is_gateway, &own, None), "{port}");
        assert!(!is_served(port, is_gateway, &own, Some(&foreign)), "{port}");

        let (mut socket, mut reply) = (connect(port, is_gateway), Vec::new());
        if is_gateway {
            send(&mut socket, &Request::Open).unwrap();
        } else {
            socket
                .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                .unwrap();
        }
        // The server may reset the connection. 21 is the record type of a TLS alert.
        let _ = socket.read_to_end(&mut reply);
        assert!(
            matches!(reply[..], [] | [21, _, _, 0, 2, _, _]),
            "{port}: {reply:?}"
        );
    }
}

#[test]
fn issued_credentials_admit_another_host() {
    let (cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let other = tempfile::tempdir().unwrap();
    let mut pagerank = as_user(other.path(), program("pagerank"));
    pagerank.args(["--edges=1000", "--iterations=1", "--address", &address]);
    let refusal = String::from_utf8(pagerank.output().unwrap().stderr).unwrap();
    assert!(refusal.contains("rdd-ballista credentials"), "{refusal}");

    let issued = other.path().join("rdd-ballista");
    issue(cluster.directory.path(), &issued);
    assert!(!issued.join("ca.key").exists());
    for path in [&issued, &cluster.credentials().path.unwrap()] {
        let mode = |name| path.join(name).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("."), mode("tls.key")), (0o700, 0o600));
    }
    let _executor = Server::start(as_user(other.path(), SERVER).args(["executor", &address]));
    let mut gateway = cluster.connect(&address);
    wait_until(|| gateway.call::<Status>(&Request::Status).unwrap().slots > 0);
    succeed(&mut pagerank);

    for (name, mode) in [(".", 0o755), ("tls.key", 0o644)] {
        fs::set_permissions(issued.join(name), PermissionsExt::from_mode(mode)).unwrap();
    }
    let error = CredentialsDirectory::explicit(issued).load().unwrap_err();
    assert!(error.to_string().contains("all users can read"), "{error}");
}

#[test]
fn required_tls_is_not_downgraded() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        rdd::internal::cluster_protocol::greet(&listener.accept().unwrap().0)
    });
    let error = Gateway::connect_with(&address, &CredentialsDirectory::explicit("unused".into()));
    assert!(error.unwrap_err().to_string().contains("requires TLS"));
}

#[test]
fn user_without_a_configuration_directory_gets_temporary_credentials() {
    let mut command = as_user(Path::new("/dev/null"), SERVER);
    command.args(["cluster", "--listen=127.0.0.1:0", "--", "sh", "-c"]);
    succeed(
        command
            .arg("test -f \"$RDD_CREDENTIALS/tls.key\"")
            .stdin(Stdio::null()),
    );
}
