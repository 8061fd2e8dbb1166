//! Credentials that are renewed while a server and its clients run.

#[path = "../src/grpc.rs"]
mod grpc;

use std::net::{TcpListener, TcpStream};
use std::{fs, io, thread};

use http::Request;
use rdd::internal::cluster_protocol::{accept, open};
use tcp_mesh::tls::Tls;
use tempfile::TempDir;
use tonic::service::Routes;
use tonic::transport::{Channel, Server};
use tower::ServiceExt;

struct Host(TempDir);

impl Host {
    /// Returns a host with the credentials of a new cluster.
    fn first() -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        tcp_mesh::issue_credentials(host.0.path()).unwrap();
        host
    }

    fn new(cluster: &Self) -> Self {
        let host = Self::first();
        host.renew(cluster);
        host
    }

    fn renew(&self, cluster: &Self) {
        for name in ["ca.crt", "tls.crt", "tls.key"] {
            fs::copy(cluster.0.path().join(name), self.0.path().join(name)).unwrap();
        }
    }

    fn load(&self) -> Tls {
        Tls::from_directory(self.0.path()).unwrap()
    }
}

#[test]
fn gateway_and_clients_use_renewed_files() {
    let [old, new] = [(); 2].map(|()| Host::first());
    let [server, client] = [(); 2].map(|()| Host::new(&old));
    let [of_server, of_client] = [&server, &client].map(Host::load);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let connect = || -> io::Result<()> {
        let socket = TcpStream::connect(listener.local_addr()?)?;
        thread::scope(|scope| {
            scope.spawn(|| accept(listener.accept()?.0, &of_server).map(drop));
            open(socket, &of_client).map(drop)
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
    let [old, new] = [(); 2].map(|()| Host::first());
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
    assert!(!is_served(&endpoint.connect_lazy()).await);
    assert!(is_served(&unused).await && is_served(&open).await);
}
