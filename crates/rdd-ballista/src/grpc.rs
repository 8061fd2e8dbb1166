//! Connections of the gRPC ports, with mutual TLS.
//!
//! tonic's own TLS keeps its certificates for the life of a server or channel. Here each handshake
//! uses the files as they are at that time.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::ready;
use hyper_util::rt::TokioIo;
use rdd::internal::cluster_protocol::SERVER_NAME;
use tcp_mesh::tls::Tls;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tonic::transport::server::{Router, TcpIncoming};
use tonic::transport::{Channel, Endpoint, Error, Uri};
use tower::util::{BoxService, service_fn};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The ALPN identifier of HTTP/2, which gRPC requires to be negotiated in the TLS handshake.
const ALPN_H2: &[u8] = b"h2";

/// Serves `router`. It refuses clients without the cluster's credentials.
pub(crate) async fn serve(router: Router, listener: TcpListener, tls: Tls) -> Result<(), Error> {
    let sockets = TcpIncoming::from(listener);
    let handshakes = sockets.map(move |socket| accept(socket, tls.clone()));
    // Run the handshakes concurrently and drop failed ones, so that a slow client does not delay
    // others and a refused client does not stop the server.
    let accepted = handshakes.buffer_unordered(usize::MAX).filter_map(ready);
    router.serve_with_incoming(accepted).await
}

/// Performs the server's TLS handshake on an accepted socket. Returns `None` if the handshake fails
/// or times out.
async fn accept(
    socket: io::Result<TcpStream>,
    tls: Tls,
) -> Option<io::Result<server::TlsStream<TcpStream>>> {
    let socket = match socket {
        Ok(socket) => socket,
        Err(error) => return Some(Err(error)),
    };
    let mut config = Arc::unwrap_or_clone(tls.server_config());
    config.alpn_protocols = vec![ALPN_H2.into()];
    let handshake = TlsAcceptor::from(Arc::new(config)).accept(socket);
    timeout(HANDSHAKE_TIMEOUT, handshake)
        .await
        .ok()?
        .ok()
        .map(Ok)
}

/// The endpoint of [`serve`] at `address`. The scheme is `http` even with TLS, since tonic would
/// otherwise add its own.
pub(crate) fn endpoint(address: SocketAddr) -> Result<Endpoint, Error> {
    Endpoint::from_shared(format!("http://{address}"))
}

pub(crate) async fn connect(endpoint: Endpoint, tls: Tls) -> Result<Channel, Error> {
    endpoint.connect_with_connector(connector(tls)).await
}

/// Creates a channel like [`connect`], but does not connect until the first request.
pub(crate) fn connect_lazy(endpoint: &Endpoint, tls: Tls) -> Channel {
    endpoint.connect_with_connector_lazy(connector(tls))
}

type ClientStream = TokioIo<client::TlsStream<TcpStream>>;

fn connector(tls: Tls) -> BoxService<Uri, ClientStream, io::Error> {
    BoxService::new(service_fn(move |uri| dial(uri, tls.clone())))
}

async fn dial(uri: Uri, tls: Tls) -> io::Result<ClientStream> {
    let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
    let socket = TcpStream::connect(address.as_str()).await?;
    socket.set_nodelay(true)?;
    let mut config = Arc::unwrap_or_clone(tls.client_config());
    config.alpn_protocols = vec![ALPN_H2.into()];
    let name = SERVER_NAME.try_into().expect("a valid name");
    let handshake = TlsConnector::from(Arc::new(config)).connect(name, socket);
    Ok(TokioIo::new(timeout(HANDSHAKE_TIMEOUT, handshake).await??))
}
