//! Encrypted connections: which peers they accept, and which errors they detect.

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::thread;

use live_migration::linux::{Channel, End, GuestRam, Receiver, Sender};
use live_migration::sealed::{Handshake, SealError, Secret, answer};
use live_migration::wire::{Refusal, SEALED_VERSION};
use live_migration::{Accepts, Config, Failure};

use super::guest::{self, Guest};
use super::{can_post_copy, connection_failing_after, migrate, unix_pair};

fn secret(text: &str) -> Secret {
    Secret::new(text.as_bytes()).unwrap()
}

#[test]
fn secret_ignores_byte_order_mark_and_line_ending() {
    let text = "correct horse battery staple";
    assert_eq!(secret(text), secret(&format!("\u{feff}{text}\r\n")));
    assert_ne!(secret(text), secret("Correct horse battery staple"));
    assert_eq!(
        Secret::new(b"too short\n\n\n\n\n\n\n\n\n"),
        Err(SealError::Short)
    );
    assert!(!format!("{:?}", secret(text)).contains("horse"));
}

#[test]
fn records_resist_replay_reordering_and_tampering() {
    let known = secret("correct horse battery staple");
    let (handshake, first) = Handshake::new(&known);
    // Skip the 8-byte `SEAL` prefix and the 2-byte length that precede the record's body.
    let (reply, mut sealer, _) = answer(&known, &first[10..]).unwrap();
    let (_, mut opener) = handshake.finish(&reply[2..]).unwrap();
    let mut record = |text: &[u8]| {
        let mut record = Vec::new();
        sealer.seal(text, &mut record);
        assert!(!record.windows(text.len()).any(|part| part == text));
        record.split_off(2)
    };
    let (one, mut two, three) = (
        record(b"number one"),
        record(b"number two"),
        record(b"three"),
    );
    let mut out = [0; 64];
    assert_eq!(opener.open(&one, &mut out), Ok(10));
    assert_eq!(&out[..10], b"number one");
    // Records must arrive in order: a connection fails at the first one out of sequence.
    assert_eq!(opener.open(&one, &mut out), Err(SealError::Broken));
    two[5] ^= 1;
    assert_eq!(opener.open(&two, &mut out), Err(SealError::Broken));
    assert_eq!(opener.open(&three, &mut out), Err(SealError::Broken));
}

#[test]
fn encrypted_migration_survives_repeated_disconnects() {
    if !can_post_copy() {
        return;
    }
    let known = secret("correct horse battery staple");
    let (_folder, path, listener) = unix_pair("migration");
    let mut left = 30_000;
    let connect = || {
        left = left * 3 / 2;
        vec![
            connection_failing_after(&path, left)
                .sealed_by_source(&known)
                .unwrap(),
        ]
    };
    migrate(Config::HYBRID, guest::memory, connect, || {
        Channel::unix(listener.accept()?.0)?.sealed_by_destination(&known)
    });
}

/// Checks the result on both sides for each combination of secrets.
#[test]
fn wrong_secret_is_rejected_before_memory_transfer() {
    let (one, other) = (
        secret("correct horse battery staple"),
        secret("correct horse battery stable"),
    );
    let cases = [
        (
            Some(&one),
            Some(&other),
            "the destination has a different secret",
        ),
        (Some(&one), None, "the destination has no secret"),
        (None, Some(&one), "the destination wants a secret"),
    ];
    for (here, there, said) in cases {
        let memory = guest::memory();
        let ram = GuestRam::new(&memory).unwrap();
        let target = guest::memory();
        let place = GuestRam::new(&target).unwrap();
        let accepts = Accepts::new(place.layout(7));
        let receiver = Receiver::new(accepts, &place, guest::DestinationHost::new(&target));
        let (near, far) = UnixStream::pair().unwrap();
        let refused = thread::scope(|scope| {
            let refused = scope.spawn(|| {
                let mut far = Some(far);
                receiver.run(|| {
                    let far = Channel::unix(far.take().unwrap())?;
                    match there {
                        Some(secret) => far.sealed_by_destination(secret),
                        None => Ok(far),
                    }
                })
            });
            let near = Channel::unix(near).unwrap();
            let found = match here {
                Some(secret) => {
                    let error = near.sealed_by_source(secret).unwrap_err();
                    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
                    error.to_string()
                }
                None => {
                    let source = guest::Source::new(&ram, Guest::start(&memory));
                    let mut sender = Sender::new(Config::STOP_AND_COPY, ram, source, 7, 1).unwrap();
                    let failure = Failure::Refused(Refusal::Version(SEALED_VERSION));
                    assert_eq!(sender.run(vec![near]), End::Finished(Err(failure)));
                    sender.into_vmm().stop().check();
                    failure.to_string()
                }
            };
            assert_eq!(found, said);
            refused.join().unwrap()
        });
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
}
