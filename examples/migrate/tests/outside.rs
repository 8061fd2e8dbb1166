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
    let hosts = ["demo", "--clients", "outside", "--strategy", "pre-copy"];
    let moves = ["--memory", "128", "--moves", "4", "--accidents"];
    let (code, text) = cli::run(MIGRATE, &[&hosts[..], &moves].concat());
    if text.contains("the hosts' network namespaces need root") {
        return skip("root", &text);
    }
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("4 moves while a client outside"), "{text}");
    assert!(text.contains("each once and in order"), "{text}");
    assert!(text.contains("as the operator decided"), "{text}");
}

#[test]
fn second_address_needs_credentials() {
    test_support::run_with_second_address(|| {
        let address = format!("{}:7000", test_support::SECOND_ADDRESS);
        for arguments in [
            ["receive", "--listen", &address],
            ["send", "--to", &address],
        ] {
            let (code, text) = cli::run(MIGRATE, &arguments);
            assert!(
                code == Some(1) && text.contains("`cluster-credentials "),
                "{text}"
            );
        }
    });
}

#[test]
fn invalid_network_is_rejected() {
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
