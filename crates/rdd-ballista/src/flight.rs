//! Files of blocks. They are named like Ballista's shuffle files, so that its Arrow Flight service
//! serves ranges of them to other executors.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Result;
use arrow_flight::flight_service_client::FlightServiceClient;
use ballista_core::execution_plans::create_shuffle_path;
use ballista_core::serde::protobuf;
use ballista_core::serde::scheduler::{Action, ByteRange, ShuffleFileKind, ShuffleLayout};
use parking_lot::Mutex;
use prost::Message;
use rdd::internal::cluster_protocol::Location;
use tcp_mesh::tls::Tls;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::grpc;
use crate::scheduler::EXECUTOR_TIMEOUT;

/// The maximum message size to accept. Ballista sends messages of up to 8 MiB.
const MESSAGE_BYTES: u32 = 16 << 20;

#[derive(Debug)]
pub(crate) struct BlockFiles {
    /// This executor's Arrow Flight address.
    pub(crate) address: String,
    directory: PathBuf,
    tls: Tls,
    runtime: Handle,
    channels: Mutex<HashMap<String, Channel>>,
}

impl BlockFiles {
    pub(crate) fn new(address: SocketAddr, directory: &Path, tls: Tls) -> Self {
        Self {
            address: address.to_string(),
            directory: directory.to_owned(),
            tls,
            runtime: Handle::current(),
            channels: Mutex::default(),
        }
    }

    /// The directory that contains all files of a session.
    pub(crate) fn directory(&self, session: u64) -> PathBuf {
        self.directory.join(job_name(session))
    }

    pub(crate) fn path(&self, session: u64, file: u64) -> Result<PathBuf> {
        let job = job_name(session).into();
        Ok(create_shuffle_path(
            &self.directory,
            &job,
            0,
            0,
            Some(file),
            false,
        )?)
    }

    /// Appends a range of another executor's file to `target`.
    pub(crate) fn download(
        &self,
        session: u64,
        location: &Location,
        range: Range<u64>,
        mut target: &File,
    ) -> Result<()> {
        let peer: SocketAddr = location.executor.parse()?;
        let action: protobuf::Action = Action::FetchPartition {
            job_id: job_name(session).into(),
            stage_id: 0,
            partition_id: 0,
            host: peer.ip().to_string(),
            port: peer.port(),
            file_id: Some(location.file),
            layout: ShuffleLayout::Passthrough,
            file_kind: ShuffleFileKind::Data,
            byte_ranges: vec![ByteRange {
                offset: range.start,
                length: range.end.saturating_sub(range.start),
            }],
        }
        .try_into()?;
        let action = arrow_flight::Action::new("IO_BLOCK_TRANSPORT", action.encode_to_vec());
        let result = self.runtime.block_on(async {
            let mut client = FlightServiceClient::new(self.channel(&location.executor)?)
                .max_decoding_message_size(MESSAGE_BYTES as usize);
            let mut response = timeout(EXECUTOR_TIMEOUT, client.do_action(action)).await??;
            while let Some(message) =
                timeout(3 * EXECUTOR_TIMEOUT, response.get_mut().message()).await??
            {
                target.write_all(&message.body)?;
            }
            Ok(())
        });
        if result.is_err() {
            self.channels.lock().remove(&location.executor);
        }
        result
    }

    fn channel(&self, executor: &str) -> Result<Channel> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(executor) {
            return Ok(channel.clone());
        }
        let endpoint = grpc::endpoint(executor.parse()?)?
            .max_frame_size(1 << 20)
            .initial_stream_window_size(MESSAGE_BYTES)
            .initial_connection_window_size(4 * MESSAGE_BYTES);
        let channel = grpc::connect_lazy(&endpoint, self.tls.clone());
        channels.insert(executor.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// Returns the job name under which a session's files are stored. No Ballista job has this name, so
/// Ballista does not delete the files.
fn job_name(session: u64) -> String {
    format!("session-{session:016x}")
}
