//! Shuffle blocks, spill runs and a cluster's messages, hostile and damaged.

use std::fmt::Debug;
use std::path::PathBuf;

use arbitrary::{Result, Unstructured};
use rdd::internal::block::{RunReader, decode, encode};
use rdd::internal::cluster_protocol::{
    Invocation, Request, Status, WorkerRequest, WorkerSetup, receive, send, write_frame,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::Reached;
use crate::damage::damage_bytes;

const GOALS: &[&str] = &["run read", "damaged run refused", "message read"];

type Element = (u64, (String, Option<Vec<u8>>));

/// Decodes `data` as it is, after a header with the right checksum, and a good block with one
/// change.
pub fn rdd_blocks(data: &[u8]) -> Reached {
    read(data);
    // Bytes encode as themselves, so this wraps `data` in a valid block, to decode as another type.
    let mut framed = encode(data);
    if decode::<Element>(&framed).is_ok() {
        assert_eq!(decode::<u8>(&framed).as_deref(), Ok(data));
    }
    read(&framed);
    let at = data.iter().map(|&byte| usize::from(byte)).sum::<usize>() % (8 * framed.len());
    framed[at / 8] ^= 1 << (at % 8);
    assert!(decode::<u8>(&framed).is_err(), "a changed block was read");
    let mut reached = Reached::collect(GOALS, data, read_run);
    let Some((kind, body)) = data.split_first() else {
        return reached;
    };
    let is_read = match kind % 5 {
        0 => read_message::<Request>(body),
        1 => read_message::<Status>(body),
        2 => read_message::<Invocation>(body),
        3 => read_message::<WorkerSetup>(body),
        _ => read_message::<WorkerRequest>(body),
    };
    reached.add("message read", is_read);
    reached
}

/// Returns whether `body` is a message, which must then arrive unchanged when it is sent on.
fn read_message<T: Serialize + DeserializeOwned + Debug>(body: &[u8]) -> bool {
    // Here, the first bytes are the length.
    let _ = receive::<T>(&mut &body[..]);
    // Random tags and lengths would rarely be small enough.
    let shrink = |&byte| if byte < 0xe0 { byte % 8 } else { byte };
    let mut stream = Vec::new();
    write_frame(&mut stream, &Vec::from_iter(body.iter().map(shrink))).expect("a vector has room");
    assert!(receive::<T>(&mut &stream[..stream.len() - 1]).is_err());
    let Ok(message) = receive::<T>(&mut &stream[..]) else {
        return false;
    };
    stream.clear();
    send(&mut stream, &message).expect("a decoded message");
    let again: T = receive(&mut &stream[..]).expect("an encoded message");
    assert_eq!(format!("{again:?}"), format!("{message:?}"));
    true
}

/// A damaged run may end early, but must yield no other values.
fn read_run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let changes = &mut Unstructured::new(u.bytes(16)?);
    let blocks: [Vec<Element>; 2] = u.arbitrary()?;
    let mut file = Vec::new();
    for values in &blocks {
        let block = encode(values);
        assert_eq!(decode(&block).as_ref(), Ok(values));
        file.extend(u32::try_from(block.len()).expect("short").to_le_bytes());
        file.extend(block);
    }
    let is_damaged = damage_bytes(changes, &mut file)?;
    let found: Vec<Element> = RunReader::new(&file[..], PathBuf::new())
        .map_while(Result::ok)
        .collect();
    let expected = blocks.concat();
    assert!(found == expected || is_damaged && expected.starts_with(&found));
    reached.add("run read", !found.is_empty());
    reached.add("damaged run refused", found != expected);
    Ok(())
}

fn read(bytes: &[u8]) {
    if let Ok(values) = decode::<Element>(bytes) {
        assert_eq!(decode(&encode(&values)), Ok(values));
    }
    let run = RunReader::<Element, _>::new(bytes, PathBuf::new());
    // A run is at most as many blocks as there are lengths in it, and ends after its first error.
    let failed = run.filter(Result::is_err).take(2).count();
    assert!(failed <= 1);
}
