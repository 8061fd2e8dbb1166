//! Tests of guests on a shared network, and of encrypted connections.

use example_support::cli;
use test_support::skip;

use crate::common::{MIGRATE, can_migrate};

/// Boots once, then migrates once for each kind of failure. The last migration fails and leaves the
/// guest at its source.
#[test]
fn remote_connection_survives_migrations_and_failures() {
    if !can_migrate() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, "correct horse battery staple\r\n").unwrap();
    let hosts = ["demo", "--clients", "outside", "--strategy", "pre-copy"];
    let moves = ["--memory", "128", "--moves", "4", "--accidents"];
    let secret = ["--secret", secret.to_str().unwrap()];
    let (code, text) = cli::run(MIGRATE, &[&hosts[..], &moves, &secret].concat());
    if text.contains("the hosts' network namespaces need root") {
        return skip("root", &text);
    }
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("4 moves while a client outside"), "{text}");
    assert!(text.contains("each once and in order"), "{text}");
    assert!(text.contains("as the operator decided"), "{text}");
}

#[test]
fn invalid_network_and_secret_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let short = folder.path().join("short");
    std::fs::write(&short, "guess me\n").unwrap();
    let short = ["receive", "--secret", short.to_str().unwrap()];
    let (code, text) = cli::run(MIGRATE, &short);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains("a secret needs at least 16 random bytes"),
        "{text}"
    );
    // The interface exists, but it is not a tap device.
    cli::ends_with(1, MIGRATE, &["receive", "--tap", "lo"]);
    let tap = ["send", "--to", "127.0.0.1:1", "--tap", "tap0"];
    for wrong in [
        &[&tap[..], &["--address", "10.0.0.9"]].concat()[..],
        &[&tap[..], &["--mac", "01:00:5e:00:00:01"]].concat(),
        &["send", "--to", "127.0.0.1:1", "--address", "10.0.0.9/24"],
        &["demo", "--moves", "3"],
        &["demo", "--clients", "outside", "--back"],
    ] {
        cli::ends_with(2, MIGRATE, wrong);
    }
}
