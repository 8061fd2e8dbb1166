//! Snapshots of sinks whose output had not reached its readers.

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, Sender};

use dataflow::{Output, RollingFiles};

use crate::archive::unpack;
use crate::numbers::{job, lines, resume, write_line};

/// One file is published. The next is in `.in-progress`, and the snapshot says that it must follow.
#[test]
fn rolling_file_awaits_publication() {
    let data = unpack("d621f630/streams.tar.xz", &["rolling"]);
    let _entered = data.enter();
    let files = RollingFiles::new(Path::new("rolling/files"), write_line).suffix(".txt");
    let job = job(80..200, |numbers| numbers.write_to(files));
    resume(&job, Path::new("rolling/snapshots"));

    let mut published = data.names("rolling/files");
    published.retain(|name| name != ".in-progress");
    let read = |name| data.text(&format!("rolling/files/{name}"));
    assert_eq!(String::from_iter(published.iter().map(read)), lines(0..200));
}

/// This needs no Kafka client. The module `kafka` sends the same messages to a broker.
#[test]
fn kafka_sink_has_pending_messages() {
    let data = unpack("d621f630/kafka.tar.xz", &["sink"]);
    let (sender, writes) = mpsc::channel();
    let open = move |_| InPlaceOfKafka(sender.clone());
    let job = job(20..20, |numbers| numbers.sink(open, |_, _| {}));
    resume(&job, &data.path("sink/snapshots"));

    let committed = (0..10).flat_map(stored_message);
    let pending = Write {
        offset: committed.count() as u64,
        bytes: (10..20).flat_map(stored_message).collect(),
    };
    assert_eq!(Vec::from_iter(writes.try_iter()), [pending]);
}

/// Returns a message with a key, a value and one header, in postcard's encoding.
fn stored_message(number: u64) -> Vec<u8> {
    let text = |text: &str| [&[text.len().try_into().unwrap()], text.as_bytes()].concat();
    let some = |value: &str| [vec![1], text(value)].concat();
    let key = some(&format!("key {}", number % 3));
    let value = some(&number.to_string());
    let headers = [vec![1], text("unit"), some("pieces")].concat();
    [key, value, headers].concat()
}

#[derive(Debug, PartialEq)]
struct Write {
    offset: u64,
    bytes: Vec<u8>,
}

/// Has the location of the `KafkaSink` that wrote the snapshot, and reports what it should send.
struct InPlaceOfKafka(Sender<Write>);

impl Output for InPlaceOfKafka {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let bytes = bytes.to_vec();
        let sent = self.0.send(Write { offset, bytes });
        sent.map_err(io::Error::other)
    }

    fn truncate(&mut self, _length: u64) -> io::Result<()> {
        Ok(())
    }

    fn output_location(&self) -> Option<String> {
        Some("kafka-sink:numbers/shop-numbers-0".into())
    }
}
