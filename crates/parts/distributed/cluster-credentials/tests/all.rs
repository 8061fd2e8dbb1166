//! Runs the command as a user would.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use test_support::{assert_private, require};

fn issue(parent: &Path, name: &str) -> Output {
    let mut command = Command::new("sh");
    command.args(["-c", r#"umask 0 && exec "$@""#, "sh"]);
    command.args([env!("CARGO_BIN_EXE_cluster-credentials"), name]);
    command.current_dir(parent).output().unwrap()
}

#[test]
fn credentials_are_private_and_never_replaced() {
    let parent = tempfile::tempdir().unwrap();
    assert!(issue(parent.path(), "ours").status.success());
    let directory = parent.path().join("ours");
    assert_private(&directory);
    tcp_mesh::tls::Tls::from_directory(&directory).unwrap();

    let key = fs::read(directory.join("tls.key")).unwrap();
    let again = issue(parent.path(), "ours");
    assert_eq!(again.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&again.stderr).contains("ours has files"));
    assert_eq!(fs::read(directory.join("tls.key")).unwrap(), key);
    assert_eq!(fs::read_dir(&parent).unwrap().count(), 1);
}

#[test]
fn openssl_accepts_the_certificate_only_for_its_own_cluster() {
    require!(program "openssl");
    let parent = tempfile::tempdir().unwrap();
    for name in ["ours", "other"] {
        assert!(issue(parent.path(), name).status.success());
    }
    for purpose in ["sslclient", "sslserver"] {
        let is_valid = |authority| {
            let mut command = Command::new("openssl");
            command.args(["verify", "-purpose", purpose, "-CAfile", authority]);
            command.args(["-verify_hostname", "softmetal-cluster", "ours/tls.crt"]);
            command
                .current_dir(&parent)
                .output()
                .unwrap()
                .status
                .success()
        };
        assert!(is_valid("ours/ca.crt"));
        assert!(!is_valid("other/ca.crt"));
    }
}
