//! Typed commands and queries for a [`StateMachine`].

use serde::de::DeserializeOwned;
use serde_bytes::Bytes;

use super::{Client, ClientError};
use crate::protocol::{ReadConsistency, Reply, Request};
use crate::state_machine::{Replicated, StateMachine, decode_with_error_message, encode_checked};

impl<M: StateMachine> Client<Replicated<M>> {
    /// Submits a command, which is applied at most once regardless of retries.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After a timeout, the outcome of the command is unknown.
    pub fn execute(&mut self, command: &M::Command) -> Result<M::Reply, ClientError> {
        self.execute_as(self.next_sequence()?, command)
    }

    /// Submits a command with an explicit sequence number, from 1. Repeating the latest number,
    /// for example after a timeout, returns the cached reply if the command was applied.
    ///
    /// # Errors
    ///
    /// As [`execute`](Self::execute).
    pub fn execute_as(
        &mut self,
        sequence: u64,
        command: &M::Command,
    ) -> Result<M::Reply, ClientError> {
        let command = encode_checked(command).map_err(ClientError::Refused)?;
        decode_result(self.submit(sequence, Bytes::new(&command))?)
    }

    /// Reads the state, without a log entry.
    ///
    /// # Errors
    ///
    /// [`ClientError`].
    pub fn query(
        &mut self,
        query: &M::Query,
        consistency: ReadConsistency,
    ) -> Result<M::Answer, ClientError> {
        let query = encode_checked(query).map_err(ClientError::Refused)?;
        decode_result(self.call(&Request::Get {
            key: &query,
            currency: consistency,
        })?)
    }
}

fn decode_result<T: DeserializeOwned>(reply: Reply) -> Result<T, ClientError> {
    let Reply::Value(Some(bytes)) = reply else {
        return Err(ClientError::Unexpected(Box::new(reply)));
    };
    decode_with_error_message(&bytes)
        .map_err(|reason| ClientError::Refused(format!("the request was executed, but {reason}")))
}
