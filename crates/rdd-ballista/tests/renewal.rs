//! Credentials that are renewed while a server and its clients run.

#[path = "../src/grpc.rs"]
mod grpc;

use std::net::{TcpListener, TcpStream};
use std::{fs, io, thread};

use http::Request;
use mutual_tls::Authority;
use rdd::internal::cluster_protocol::{Connection, Credentials, CredentialsDirectory};
use tempfile::TempDir;
use tonic::service::Routes;
use tonic::transport::{Channel, Server};
use tower::ServiceExt;

struct Host(TempDir);

impl Host {
    fn new(authority: &Authority) -> Self {
        let mut builder = tempfile::Builder::new();
        builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
        let host = Self(builder.tempdir().unwrap());
        host.renew(authority);
        host
    }

    fn renew(&self, authority: &Authority) {
        let own = authority
            .issue("host", &[Credentials::SERVER_NAME.into()])
            .unwrap();
        let contents = [
            authority.certificate_pem().unwrap(),
            own.certificate,
            own.key,
        ];
        for (name, text) in Credentials::FILES.into_iter().zip(contents) {
            fs::write(self.0.path().join(name), text).unwrap();
        }
    }

    fn directory(&self) -> CredentialsDirectory {
        CredentialsDirectory::explicit(self.0.path().into())
    }

    fn load(&self) -> Option<Credentials> {
        Some(self.directory().load().unwrap())
    }
}

#[test]
fn gateway_and_clients_use_renewed_files() {
    let [old, new] = ["old", "new"].map(|name| Authority::new(name).unwrap());
    let (server, client) = (Host::new(&old), Host::new(&old));
    let (listener, loaded) = (TcpListener::bind("127.0.0.1:0").unwrap(), server.load());
    let connect = || -> io::Result<()> {
        let socket = TcpStream::connect(listener.local_addr()?)?;
        thread::scope(|scope| {
            scope.spawn(|| Connection::accept(listener.accept()?.0, loaded.as_ref()).map(drop));
            Connection::open(socket, &client.directory()).map(drop)
        })
    };
    connect().unwrap();
    for host in [&server, &client] {
        fs::write(host.0.path().join("tls.key"), "-----BEGIN").unwrap();
        connect().unwrap();
    }
    server.renew(&new);
    connect().unwrap_err();
    client.renew(&new);
    connect().unwrap();
}

async fn is_served(channel: &Channel) -> bool {
    let request = Request::new(tonic::body::Body::empty());
    channel.clone().oneshot(request).await.is_ok()
}

#[tokio::test]
async fn grpc_servers_and_channels_use_renewed_files() {
    let [old, new] = ["old", "new"].map(|name| Authority::new(name).unwrap());
    let [server, client, retired] = [(); 3].map(|()| Host::new(&old));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Server::builder().add_routes(Routes::default());
    tokio::spawn(grpc::serve(router, listener, server.load()));
    let _silent_client = TcpStream::connect(address).unwrap();
    let endpoint = grpc::endpoint(address).unwrap();
    let open = grpc::connect(endpoint.clone(), client.load())
        .await
        .unwrap();
    assert!(is_served(&open).await);

    let channel = |credentials| grpc::connect_lazy(&endpoint, credentials);
    let unused = channel(client.load());
    server.renew(&new);
    client.renew(&new);
    assert!(!is_served(&channel(retired.load())).await);
    assert!(!is_served(&channel(None)).await);
    assert!(is_served(&unused).await && is_served(&open).await);
}
