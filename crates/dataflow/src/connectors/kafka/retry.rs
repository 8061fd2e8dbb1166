//! Tells the errors that pass from those that stay, and repeats what may succeed later.

use std::time::{Duration, Instant};
use std::{io, thread};

use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};

/// How long a question is repeated. By default, Kafka takes 9 s to replace a broker that has died.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long a new topic may take to reach all brokers.
const PATIENCE_FOR_TOPIC: Duration = Duration::from_secs(2);
const BACKOFF: Duration = Duration::from_millis(100);

/// Whether a topic or a partition is unknown. Kafka calls that retriable, but it may be for good.
fn is_missing(code: Code) -> bool {
    matches!(
        code,
        Code::UnknownTopicOrPartition
            | Code::UnknownTopicId
            | Code::UnknownPartition
            | Code::UnknownTopic
    )
}

/// Whether an error ends when the brokers have recovered.
pub(super) fn is_outage(code: Code) -> bool {
    let is_of_client = matches!(
        code,
        Code::AllBrokersDown
            | Code::BrokerTransportFailure
            | Code::DestroyBroker
            | Code::MessageTimedOut
            | Code::OperationTimedOut
            | Code::Resolve
            | Code::TimedOutQueue
            | Code::WaitingForCoordinator
    );
    // The errors that the protocol's guide marks as retriable, of the requests that we send.
    let is_of_broker = matches!(
        code,
        Code::InvalidMessage
            | Code::LeaderNotAvailable
            | Code::NotLeaderForPartition
            | Code::RequestTimedOut
            | Code::ReplicaNotAvailable
            | Code::NetworkException
            | Code::CoordinatorLoadInProgress
            | Code::CoordinatorNotAvailable
            | Code::NotCoordinator
            | Code::NotEnoughReplicas
            | Code::NotEnoughReplicasAfterAppend
            | Code::NotController
            | Code::ConcurrentTransactions
            | Code::KafkaStorageError
            | Code::FetchSessionIdNotFound
            | Code::InvalidFetchSessionEpoch
            | Code::ListenerNotFound
            | Code::FencedLeaderEpoch
            | Code::UnknownLeaderEpoch
            | Code::OffsetNotAvailable
            | Code::UnstableOffsetCommit
            | Code::ThrottlingQuotaExceeded
            | Code::InconsistentTopicId
    );
    is_of_client || is_of_broker
}

pub(super) fn is_caused_by_outage(error: &KafkaError) -> bool {
    matches!(error, KafkaError::NoMessageReceived)
        || error.rdkafka_error_code().is_some_and(is_outage)
}

/// Returns whether a consumer's error can be ignored. This holds if librdkafka fetches again by
/// itself, or if the error concerns only the consumer group, which we never join.
pub(super) fn is_temporary(error: &KafkaError) -> bool {
    let KafkaError::MessageConsumption(code) = *error else {
        return false;
    };
    // A corrupt batch is skipped unless the reader stops.
    code == Code::GroupAuthorizationFailed || is_outage(code) && code != Code::InvalidMessage
}

/// Converts an error, and gives it the kind `NotConnected` if it may end when the brokers are back.
pub(super) fn io_error(error: KafkaError) -> io::Error {
    match is_caused_by_outage(&error) {
        true => io::Error::new(io::ErrorKind::NotConnected, error),
        false => io::Error::other(error),
    }
}

/// Repeats a question while its error is retriable, for about the time of an election.
pub(super) fn ask<T>(mut question: impl FnMut() -> KafkaResult<T>) -> KafkaResult<T> {
    let started = Instant::now();
    loop {
        let error = match question() {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let patience = match error.rdkafka_error_code() {
            _ if is_caused_by_outage(&error) => PATIENCE,
            Some(code) if is_missing(code) => PATIENCE_FOR_TOPIC,
            _ => Duration::ZERO,
        };
        if started.elapsed() >= patience {
            return Err(error);
        }
        thread::sleep(BACKOFF);
    }
}

/// Repeats a step of a sink after an error of the kind `NotConnected`, for `patience` from the
/// first such error.
pub(super) fn persist<T>(
    patience: Duration,
    mut step: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut failed_at = None;
    loop {
        let error = match step() {
            Err(error) if error.kind() == io::ErrorKind::NotConnected => error,
            result => return result,
        };
        if failed_at.get_or_insert_with(Instant::now).elapsed() >= patience {
            let text = format!(
                "no transaction was committed for {patience:?} ({error}). Check the brokers and \
                 the client's quota, or raise transaction.timeout.ms, and restart the job"
            );
            return Err(io::Error::new(error.kind(), text));
        }
        thread::sleep(BACKOFF);
    }
}
