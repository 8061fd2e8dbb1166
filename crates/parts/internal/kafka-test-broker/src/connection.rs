//! Reads the requests of one connection, and answers them in order.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Decodable, Encodable, decode_request_header_from_buffer};
use rustls::{ServerConnection, StreamOwned};

use crate::{Fault, ResponseError, Shared, State, records};

/// The supported requests, with their lowest and highest versions. None of these has topic IDs.
const APIS: [(ApiKey, i16, i16); 20] = [
    (ApiKey::Produce, 3, 8),
    (ApiKey::Fetch, 4, 11),
    (ApiKey::ListOffsets, 1, 5),
    (ApiKey::Metadata, 1, 9),
    (ApiKey::OffsetCommit, 2, 7),
    (ApiKey::OffsetFetch, 1, 7),
    (ApiKey::FindCoordinator, 0, 2),
    (ApiKey::SaslHandshake, 0, 1),
    (ApiKey::ApiVersions, 0, 3),
    (ApiKey::CreateTopics, 2, 4),
    (ApiKey::DeleteTopics, 1, 3),
    (ApiKey::DeleteRecords, 0, 1),
    (ApiKey::InitProducerId, 0, 4),
    (ApiKey::AddPartitionsToTxn, 0, 2),
    (ApiKey::AddOffsetsToTxn, 0, 2),
    (ApiKey::EndTxn, 0, 2),
    (ApiKey::TxnOffsetCommit, 0, 3),
    (ApiKey::DescribeConfigs, 1, 2),
    (ApiKey::SaslAuthenticate, 0, 1),
    (ApiKey::CreatePartitions, 0, 1),
];

/// The default of Kafka's `socket.request.max.bytes`.
const REQUEST_MAX: u32 = 100 << 20;

pub(crate) fn serve(shared: &Shared, stream: TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    match &shared.security {
        None => answer_all(shared, stream),
        Some((tls, _)) => answer_all(
            shared,
            StreamOwned::new(ServerConnection::new(tls.clone())?, stream),
        ),
    }
}

fn answer_all(shared: &Shared, mut stream: impl Read + Write) -> Result<()> {
    let mut is_authenticated = shared.security.is_none();
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length);
        ensure!(length <= REQUEST_MAX, "a request has {length} bytes");
        let mut request = vec![0; length as usize];
        stream.read_exact(&mut request)?;
        let mut request = Bytes::from(request);
        let header = decode_request_header_from_buffer(&mut request)?;
        let Some(&(api, ..)) = APIS
            .iter()
            .find(|(api, ..)| *api as i16 == header.request_api_key)
        else {
            bail!("request {} is not supported", header.request_api_key);
        };
        let version = header.request_api_version;
        let mut response = vec![0; 4];
        ResponseHeader::default()
            .with_correlation_id(header.correlation_id)
            .encode(&mut response, api.response_header_version(version))?;
        let call = Call {
            request,
            version,
            response: &mut response,
        };
        let expects_answer = dispatch(shared, api, call, &mut is_authenticated)?;
        shared.changed.notify_all();
        let mut state = shared.state.lock();
        if let Some(index) = state
            .faults
            .iter()
            .position(|fault| *fault == Fault::LoseNextAnswer(api))
        {
            state.faults.remove(index);
            return Ok(());
        }
        let is_withheld = state.faults.contains(&Fault::WithholdAnswers(api));
        drop(state);
        if expects_answer && !is_withheld {
            let length = u32::try_from(response.len() - 4)?;
            response[..4].copy_from_slice(&length.to_be_bytes());
            stream.write_all(&response)?;
            stream.flush()?;
        }
    }
}

struct Call<'a> {
    request: Bytes,
    version: i16,
    response: &'a mut Vec<u8>,
}

impl Call<'_> {
    fn answer<Q: Decodable, R: Encodable>(mut self, handle: impl FnOnce(&Q) -> R) -> Result<()> {
        handle(&Q::decode(&mut self.request, self.version)?).encode(self.response, self.version)
    }
}

/// Carries out a request. Returns whether the client expects the answer.
fn dispatch(
    shared: &Shared,
    api: ApiKey,
    mut call: Call<'_>,
    is_authenticated: &mut bool,
) -> Result<bool> {
    let mut guard = shared.state.lock();
    let State {
        topics,
        coordinator,
        faults,
        ..
    } = &mut *guard;
    let mut expects_answer = true;
    match api {
        // A client that asks in a newer version is told the supported ones in version 0.
        ApiKey::ApiVersions if call.version > 3 => {
            let error = ResponseError::UnsupportedVersion.code();
            versions(faults)
                .with_error_code(error)
                .encode(&mut call.response, 0)
        }
        ApiKey::ApiVersions => call.answer(|_: &ApiVersionsRequest| versions(faults)),
        ApiKey::SaslHandshake => call.answer(|request: &SaslHandshakeRequest| {
            let error = ResponseError::UnsupportedSaslMechanism.code();
            SaslHandshakeResponse::default()
                .with_error_code(if request.mechanism.as_str() == "PLAIN" {
                    0
                } else {
                    error
                })
                .with_mechanisms(vec!["PLAIN".into()])
        }),
        ApiKey::SaslAuthenticate => call.answer(|request: &SaslAuthenticateRequest| {
            let login = shared.security.as_ref().map(|(_, login)| &login[..]);
            *is_authenticated = login == Some(&request.auth_bytes[..]);
            let error = ResponseError::SaslAuthenticationFailed.code();
            SaslAuthenticateResponse::default().with_error_code(if *is_authenticated {
                0
            } else {
                error
            })
        }),
        _ if !*is_authenticated => bail!("{api:?} precedes the authentication"),
        ApiKey::Metadata => call.answer(|request| topics.metadata(request, shared.address)),
        ApiKey::CreateTopics => call.answer(|request| topics.create(request)),
        ApiKey::DeleteTopics => call.answer(|request: &DeleteTopicsRequest| {
            coordinator.forget_topics(&request.topic_names);
            topics.delete(request)
        }),
        ApiKey::CreatePartitions => call.answer(|request| topics.add_partitions(request)),
        ApiKey::DescribeConfigs => {
            call.answer(|request| topics.describe(request, faults.contains(&Fault::DenySettings)))
        }
        ApiKey::DeleteRecords => call.answer(|request| records::delete(topics, request)),
        ApiKey::ListOffsets => call.answer(|request| records::list_offsets(topics, request)),
        ApiKey::Produce => call.answer(|request: &ProduceRequest| {
            expects_answer = request.acks != 0;
            records::produce(topics, coordinator, request)
        }),
        ApiKey::Fetch => {
            drop(guard);
            call.answer(|request| records::fetch(shared, request))
        }
        ApiKey::FindCoordinator => call.answer(|request: &FindCoordinatorRequest| {
            let is_denied = request.key_type == 0 && faults.contains(&Fault::DenyGroups);
            FindCoordinatorResponse::default()
                .with_error_code(if is_denied {
                    ResponseError::GroupAuthorizationFailed.code()
                } else {
                    0
                })
                .with_node_id(crate::NODE.into())
                .with_host(shared.address.ip().to_string().into())
                .with_port(shared.address.port().into())
        }),
        ApiKey::InitProducerId => call.answer(|request| coordinator.init_producer(topics, request)),
        ApiKey::AddPartitionsToTxn => call.answer(|request| coordinator.add_partitions(request)),
        ApiKey::AddOffsetsToTxn => call.answer(|request| coordinator.add_offsets(request)),
        ApiKey::TxnOffsetCommit => call.answer(|request| coordinator.stage_offsets(request)),
        ApiKey::EndTxn => call.answer(|request: &EndTxnRequest| {
            let refusal = faults.iter().find_map(|fault| match fault {
                Fault::RefuseCommits(error) if request.committed => Some(*error),
                _ => None,
            });
            let result = refusal.map_or_else(|| coordinator.end(topics, request), Err);
            EndTxnResponse::default().with_error_code(crate::code(&result))
        }),
        ApiKey::OffsetCommit => call.answer(|request| coordinator.commit_offsets(request)),
        ApiKey::OffsetFetch => call.answer(|request| coordinator.fetch_offsets(request)),
        _ => bail!("{api:?} is not supported"),
    }?;
    Ok(expects_answer)
}

fn versions(faults: &[Fault]) -> ApiVersionsResponse {
    let offered = APIS
        .iter()
        .filter(|(api, ..)| !faults.contains(&Fault::Unsupported(*api)));
    let versions = offered.map(|&(api, min, max)| {
        ApiVersion::default()
            .with_api_key(api as i16)
            .with_min_version(min)
            .with_max_version(max)
    });
    ApiVersionsResponse::default().with_api_keys(versions.collect())
}
