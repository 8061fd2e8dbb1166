//! openraft's messages in `raft-node`'s frames, on persistent TCP connections with `TCP_NODELAY`.

use std::collections::BTreeMap;
use std::pin::pin;

use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, VoteOf};
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest,
    VoteResponse,
};
use raft_node::internal::frame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use super::{Raft, Snapshot, Types};

/// Up to this many messages that are ready share one write.
const MESSAGES_PER_WRITE: usize = 8;

type RpcResult<T> = Result<T, RPCError<Types>>;

#[derive(Serialize, Deserialize)]
enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>, Vec<u8>),
    /// The rest of the connection is a stream of appends.
    Pipeline,
}

/// Drops the hint of a conflict, which has no serde form. A run without failures has no conflicts.
fn to_wire(result: AppendResult<Types>) -> StreamAppendResult<Types> {
    result.map_err(Into::into)
}

struct Reader(OwnedReadHalf, Vec<u8>);
struct Writer(OwnedWriteHalf, Vec<u8>);

fn split(stream: TcpStream) -> Result<(Reader, Writer)> {
    stream.set_nodelay(true)?;
    let (input, output) = stream.into_split();
    Ok((
        Reader(input, Vec::with_capacity(64 << 10)),
        Writer(output, Vec::new()),
    ))
}

impl Reader {
    async fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let Self(socket, buffer) = self;
        loop {
            if let Some((payload, length)) = frame::first(buffer)? {
                let message = frame::decode(payload)?;
                buffer.drain(..length);
                return Ok(message);
            }
            ensure!(
                socket.read_buf(buffer).await? > 0,
                "the connection was closed"
            );
        }
    }
}

impl Writer {
    async fn send(&mut self, messages: &[impl Serialize]) -> Result<()> {
        let Self(socket, buffer) = self;
        buffer.clear();
        messages
            .iter()
            .try_for_each(|message| frame::push(message, buffer))?;
        Ok(socket.write_all(buffer).await?)
    }
}

pub(super) async fn listen(listener: TcpListener, raft: Raft) -> Result<()> {
    loop {
        tokio::spawn(answer(listener.accept().await?.0, raft.clone()));
    }
}

async fn answer(stream: TcpStream, raft: Raft) -> Result<()> {
    let (mut reader, mut writer) = split(stream)?;
    loop {
        match reader.receive().await? {
            Request::Append(request) => {
                let result = raft.append_entries(request).await?;
                writer.send(&[to_wire(result)]).await?;
            }
            Request::Vote(request) => writer.send(&[raft.vote(request).await?]).await?,
            Request::Snapshot(vote, meta, snapshot) => {
                writer
                    .send(&[raft
                        .install_full_snapshot(vote, Snapshot { meta, snapshot })
                        .await?])
                    .await?;
            }
            Request::Pipeline => break,
        }
    }
    let requests = stream::unfold(reader, |mut reader| async {
        Some((reader.receive().await.ok()?, reader))
    });
    let mut results = pin!(
        raft.stream_append(requests)
            .map_ok(to_wire)
            .try_ready_chunks(MESSAGES_PER_WRITE)
    );
    while let Some(results) = results.try_next().await? {
        writer.send(&results).await?;
    }
    Ok(())
}

pub(super) struct Network {
    pub(super) addresses: BTreeMap<u64, String>,
    pub(super) is_pipelined: bool,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, (): &()) -> Peer {
        Peer {
            address: self.addresses[&target].clone(),
            is_pipelined: self.is_pipelined,
            calls: None,
            pipeline: None,
        }
    }
}

/// A connection that still expects responses is never reused for other requests.
pub(super) struct Peer {
    address: String,
    is_pipelined: bool,
    calls: Option<(Reader, Writer)>,
    pipeline: Option<Pipeline>,
}

struct Pipeline {
    reader: Reader,
    writer: Writer,
    in_flight: usize,
}

impl Pipeline {
    /// Sends requests until a response arrives. Returns `None` after the last one.
    async fn next(
        &mut self,
        requests: &mut (impl Stream<Item = Vec<AppendEntriesRequest<Types>>> + Unpin),
    ) -> Result<Option<AppendResult<Types>>> {
        loop {
            tokio::select! {
                Some(requests) = requests.next() => {
                    self.in_flight += requests.len();
                    self.writer.send(&requests).await?;
                }
                result = self.reader.receive(), if self.in_flight > 0 => {
                    let result: StreamAppendResult<Types> = result?;
                    // A rejection ends the follower's stream, so the connection stays in use.
                    self.in_flight -= usize::from(result.is_ok());
                    return Ok(Some(result.map_err(Into::into)));
                }
                else => return Ok(None),
            }
        }
    }
}

impl Peer {
    async fn call<T: DeserializeOwned>(&mut self, request: Request) -> Result<T> {
        let (mut reader, mut writer) = match self.calls.take() {
            Some(connection) => connection,
            None => split(TcpStream::connect(&self.address).await?)?,
        };
        writer.send(&[request]).await?;
        let response = reader.receive().await?;
        self.calls = Some((reader, writer));
        Ok(response)
    }

    async fn pipeline(&mut self) -> Result<&mut Pipeline> {
        if let Some(idle) = self
            .pipeline
            .take()
            .filter(|pipeline| pipeline.in_flight == 0)
        {
            return Ok(self.pipeline.insert(idle));
        }
        let (reader, mut writer) = split(TcpStream::connect(&self.address).await?)?;
        writer.send(&[Request::Pipeline]).await?;
        Ok(self.pipeline.insert(Pipeline {
            reader,
            writer,
            in_flight: 0,
        }))
    }
}

fn unreachable(error: anyhow::Error) -> Unreachable<Types> {
    Unreachable::new(&std::io::Error::other(error))
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        let result: StreamAppendResult<Types> = self
            .call(Request::Append(request))
            .await
            .map_err(unreachable)?;
        Ok(result.map_err(Into::into))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        if !self.is_pipelined {
            return stream_append_sequential(self, requests, option);
        }
        Box::pin(async move {
            let state = (
                self.pipeline().await.map_err(unreachable)?,
                requests.ready_chunks(MESSAGES_PER_WRITE),
            );
            let results = stream::try_unfold(state, |(pipeline, mut requests)| async move {
                let result = pipeline.next(&mut requests).await.map_err(unreachable)?;
                Ok(result.map(|result| (result, (pipeline, requests))))
            });
            Ok(results.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        Ok(self
            .call(Request::Vote(request))
            .await
            .map_err(unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self
            .call(Request::Snapshot(vote, snapshot.meta, snapshot.snapshot))
            .await
            .map_err(unreachable)?)
    }
}
