//! Application code that changes no replicated state fails only its request.

use std::io::{self, Read, Write};

use raft_server::protocol::{Effect, ReadConsistency};
use raft_server::state_machine::{Replicated, StateMachine, restore_value, save_value};
use raft_server::store::StoreError;
use raft_server::{Outcome, Program, Values};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_bytes::Bytes;

use crate::cluster::{Cluster, assert_refused};

const DECODING_PANICS: u8 = 101;
const DECODING_FAILS: u8 = 102;
const ENCODING_PANICS: u8 = 103;
const ENCODING_FAILS: u8 = 104;
/// This number is encoded as `DECODING_FAILS`.
const ENCODING_DIFFERS: u8 = 105;
const CHECK_PANICS: u8 = 106;

/// A number whose encoding or decoding goes wrong for the values above.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Number(u8);

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            ENCODING_PANICS => panic!("in serialize"),
            ENCODING_FAILS => Err(ser::Error::custom("in serialize")),
            ENCODING_DIFFERS => serializer.serialize_u8(DECODING_FAILS),
            number => serializer.serialize_u8(number),
        }
    }
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match u8::deserialize(deserializer)? {
            DECODING_PANICS => panic!("in deserialize"),
            DECODING_FAILS => Err(de::Error::custom("in deserialize")),
            number => Ok(Self(number)),
        }
    }
}

/// Adds up numbers, and answers with the mean over a number of days.
#[derive(Default)]
struct Mean(u8);

impl StateMachine for Mean {
    type Command = Number;
    type Reply = Number;
    type Query = Number;
    type Answer = Number;
    const NAME: &'static str = "mean";

    fn apply(&mut self, number: Number, _: &mut Values<'_>) -> Result<Number, StoreError> {
        self.0 += number.0;
        Ok(Number(self.0))
    }

    fn query(&self, days: Number, _: &Values<'_>) -> Result<Number, StoreError> {
        match days.0 {
            u8::MAX => Err(StoreError::Format("the calendar")),
            days => Ok(Number(self.0 / days)),
        }
    }

    fn save(&self, output: &mut dyn Write) -> io::Result<()> {
        save_value(&self.0, output)
    }

    fn load(input: &mut dyn Read) -> io::Result<Self> {
        restore_value(input).map(Self)
    }

    fn digest(&self) -> Option<u64> {
        panic!("in digest")
    }

    fn report(_: u64, _: &str) {
        panic!("in report")
    }
}

#[test]
fn panics_of_a_state_machine_fail_only_their_requests() {
    let cluster = Cluster::<Replicated<Mean>>::new("127.0.124.1", 3, 1 << 20);
    let mut client = cluster.client(1);
    let latest = ReadConsistency::Linearizable;
    assert_eq!(client.execute(&Number(100)).unwrap(), Number(100));
    for consistency in [latest, ReadConsistency::Lease, ReadConsistency::Stale] {
        assert_refused(client.query(&Number(0), consistency), "divide by zero");
    }
    assert_refused(client.query(&Number(u8::MAX), latest), "the calendar");
    assert_refused(client.get(&[DECODING_PANICS], latest), "in deserialize");
    assert_refused(
        client.write(Bytes::new(&[DECODING_PANICS])),
        "in deserialize",
    );
    assert_refused(client.write(Bytes::new(&[DECODING_FAILS])), "not a command");
    assert_refused(client.write(Bytes::new(&[1, 1])), "not a command");

    // The sum becomes `ENCODING_PANICS`, which neither a reply nor an answer can carry.
    assert_refused(client.execute(&Number(3)), "was executed");
    assert_refused(client.query(&Number(1), latest), "was executed");
    assert_eq!(client.execute(&Number(7)).unwrap(), Number(110));
    cluster.converge();
    for id in 1..=3 {
        let mut client = cluster.client_for_single_server(id);
        let mean = client.query(&Number(2), ReadConsistency::Stale);
        assert_eq!(mean.unwrap(), Number(55));
    }
}

/// Appends numbers to one value.
#[derive(Debug)]
struct Numbers;

impl Program for Numbers {
    type Operation<'a> = Number;
    const NAME: &'static str = "numbers";

    fn fits(number: &Number) -> bool {
        assert_ne!(number.0, CHECK_PANICS, "in fits");
        true
    }

    fn run(number: &Number, values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        let mut all = values.get(b"")?.unwrap_or_default();
        all.push(number.0);
        values.insert(b"", &all).map(|()| Outcome::Done)
    }
}

/// A client of `Numbers` that can send any number.
#[derive(Debug)]
struct AnyNumbers;

impl Program for AnyNumbers {
    type Operation<'a> = u8;
    const NAME: &'static str = Numbers::NAME;

    fn fits(_: &u8) -> bool {
        true
    }

    fn run(number: &u8, values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        Numbers::run(&Number(*number), values)
    }
}

#[test]
fn operations_that_cannot_be_checked_or_stored_are_refused_before_they_commit() {
    let cluster = Cluster::<Numbers>::new("127.0.124.2", 3, 1 << 20);
    let mut client = cluster.client_as::<AnyNumbers>(1);
    assert_eq!(client.write(1).unwrap(), Effect::Done);
    for (number, reason) in [
        (DECODING_PANICS, "in deserialize"),
        (DECODING_FAILS, "not a command"),
        (ENCODING_PANICS, "in serialize"),
        (ENCODING_FAILS, "cannot be decoded"),
        (ENCODING_DIFFERS, "cannot be decoded"),
        (CHECK_PANICS, "in fits"),
    ] {
        assert_refused(client.write(number), reason);
    }
    assert_eq!(client.write(2).unwrap(), Effect::Done);
    cluster.converge();
    for id in 1..=3 {
        let all = cluster
            .client_for_single_server(id)
            .get(b"", ReadConsistency::Stale);
        assert_eq!(all.unwrap().unwrap(), [1, 2]);
    }
}
