//! What 9P cannot convey is reported.

use std::fs;

use crate::client::Field::{Byte, Long, Name, Word};
use crate::client::{Client, ROOT};

#[test]
fn write_over_an_unseen_append_is_reported() {
    for has_seen in [false, true] {
        let mut client = Client::new();
        let file = client.create(ROOT, b"log", 0o600).unwrap();
        client.write(file, 0, b"a").unwrap();
        fs::write(client.path("log"), "a host").unwrap();
        client.write(file, 0, b"A").unwrap();
        if has_seen {
            client.getattr(file).unwrap();
        }
        client.write(file, 1, b"b").unwrap();
        assert_eq!(client.server.warnings().is_empty(), has_seen);
    }
}

#[test]
fn lock_of_a_caching_guest_is_reported() {
    for is_uncached in [false, true] {
        let mut client = Client::new();
        if is_uncached {
            client.server = client.server.with_uncached_guest();
        }
        let file = client.create(ROOT, b"lock", 0o600).unwrap();
        let lock = [
            Word(file),
            Byte(1),
            Word(0),
            Long(0),
            Long(0),
            Word(1),
            Name(b""),
        ];
        assert_eq!(client.call(52, &lock).unwrap(), [0]);
        assert_eq!(client.server.warnings().is_empty(), is_uncached);
    }
}
