//! Connections of the gRPC ports, with or without mutual TLS.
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
use rdd::internal::cluster_protocol::Credentials;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tonic::transport::server::{Router, TcpIncoming};
use tonic::transport::{Channel, Endpoint, Error, Uri};
use tower::util::{BoxService, service_fn};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The ALPN identifier of HTTP/2, which gRPC requires to be negotiated in the TLS handshake.
const ALPN_H2: &[u8] = b"h2";

/// Serves `router`. With credentials, it refuses clients without a certificate of their CA.
pub(crate) async fn serve(
    router: Router,
    listener: TcpListener,
    credentials: Option<Credentials>,
) -> Result<(), Error> {
    let sockets = TcpIncoming::from(listener);
    let Some(credentials) = credentials else {
        return router.serve_with_incoming(sockets).await;
    };
    let handshakes = sockets.map(move |socket| accept(socket, credentials.clone()));
    // Run the handshakes concurrently and drop failed ones, so that a slow client does not delay
    // others and a refused client does not stop the server.
    let accepted = handshakes.buffer_unordered(usize::MAX).filter_map(ready);
    router.serve_with_incoming(accepted).await
}

/// Performs the server's TLS handshake on an accepted socket. Returns `None` if the handshake fails
/// or times out.
async fn accept(
    socket: io::Result<TcpStream>,
    credentials: Credentials,
) -> Option<io::Result<server::TlsStream<TcpStream>>> {
    let socket = match socket {
        Ok(socket) => socket,
        Err(error) => return Some(Err(error)),
    };
    let mut config = Arc::unwrap_or_clone(credentials.server_config());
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

pub(crate) async fn connect(
    endpoint: Endpoint,
    credentials: Option<Credentials>,
) -> Result<Channel, Error> {
    match credentials {
        Some(own) => endpoint.connect_with_connector(connector(own)).await,
        None => endpoint.connect().await,
    }
}

/// Creates a channel like [`connect`], but does not connect until the first request.
pub(crate) fn connect_lazy(endpoint: &Endpoint, credentials: Option<Credentials>) -> Channel {
    match credentials {
        Some(own) => endpoint.connect_with_connector_lazy(connector(own)),
        None => endpoint.connect_lazy(),
    }
}

type ClientStream = TokioIo<client::TlsStream<TcpStream>>;

fn connector(credentials: Credentials) -> BoxService<Uri, ClientStream, io::Error> {
    BoxService::new(service_fn(move |uri| dial(uri, credentials.clone())))
}

async fn dial(uri: Uri, credentials: Credentials) -> io::Result<ClientStream> {
    let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
    let socket = TcpStream::connect(address.as_str()).await?;
    socket.set_nodelay(true)?;
    let mut config = Arc::unwrap_or_clone(credentials.client_config());
    config.alpn_protocols = vec![ALPN_H2.into()];
    let name = Credentials::SERVER_NAME.try_into().expect("a valid name");
    let handshake = TlsConnector::from(Arc::new(config)).connect(name, socket);
    Ok(TokioIo::new(timeout(HANDSHAKE_TIMEOUT, handshake).await??))
}
