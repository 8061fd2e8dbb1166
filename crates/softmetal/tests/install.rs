//! `package.sh` and `install.sh`, with small programs in place of a release build.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::thread;

use test_support::require;

use crate::common::{RunOutput, SOFTMETAL};

fn run(program: &Path, dir: &Path, arguments: &[&str]) -> RunOutput {
    let mut command = Command::new(program);
    let output = command.args(arguments).current_dir(dir).output();
    output.unwrap().into()
}

/// Runs `package.sh` to build the release files in `out`, and returns the archive's path.
fn pack(here: &Path) -> String {
    let wrapper = format!("#!/bin/sh\nexec '{}' \"$@\"\n", SOFTMETAL);
    fs::write(here.join("softmetal"), wrapper).unwrap();
    fs::set_permissions(here.join("softmetal"), fs::Permissions::from_mode(0o755)).unwrap();
    for name in ["softmetal-kvm", "libsoft_kvm.so"] {
        fs::copy("/bin/true", here.join(name)).unwrap();
    }
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("package.sh");
    let packed = run(&package, here, &["out", "."]);
    assert_eq!(packed.code, Some(0), "{packed:?}");
    packed.out.lines().next().unwrap().to_owned()
}

/// Answers one request on loopback, and returns its URL.
fn serve(status: &'static str, body: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/softmetal.tar.xz", listener.local_addr().unwrap());
    thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let mut request = BufReader::new(&client).lines();
        request.find(|line| line.as_ref().unwrap().is_empty());
        let head = format!(
            "HTTP/1.0 {status}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        client
            .write_all(&[head.as_bytes(), &body].concat())
            .unwrap();
    });
    url
}

#[test]
#[ignore = "system test"]
fn install_script_downloads_and_installs_the_archive() {
    require!(program "xz");
    require!(program "curl");
    let dir = tempfile::tempdir().unwrap();
    let here = dir.path();
    let archive = fs::read(here.join(pack(here))).unwrap();
    let install = |url: &str| {
        let line = "cat out/install.sh | no_proxy=127.0.0.1 sh -s -- --prefix home \"$0\"";
        run(Path::new("sh"), here, &["-c", line, url])
    };
    let missing = install(&serve("404 Not Found", Vec::new()));
    assert_eq!(missing.code, Some(1));
    assert!(missing.errors.contains("cannot download"), "{missing:?}");
    let installed = install(&serve("200 OK", archive));
    assert_eq!(installed.code, Some(0), "{installed:?}");
    let version = run(&here.join("home/bin/softmetal"), here, &["--version"]);
    assert!(version.out.starts_with("softmetal "), "{version:?}");
}

#[test]
#[ignore = "system test"]
fn install_script_installs_upgrades_and_uninstalls() {
    require!(program "xz");
    let dir = tempfile::tempdir().unwrap();
    let here = dir.path();
    let archive = &*pack(here);
    let prefix = here.join("it's here");
    let install = |from| {
        run(
            &here.join("out/install.sh"),
            here,
            &["--prefix", "it's here", from],
        )
    };
    let works = || run(&prefix.join("bin/softmetal"), here, &["--version"]).code == Some(0);
    for _ in 0..2 {
        let installed = install(archive);
        assert!(installed.code == Some(0) && works(), "{installed:?}");
    }
    for wrong in ["softmetal", "missing", "--what"] {
        let refused = install(wrong);
        assert!(refused.code != Some(0) && works(), "{refused:?}");
        assert!(refused.errors.contains(wrong), "{refused:?}");
    }

    let removed = run(
        &prefix.join("lib/softmetal/install.sh"),
        here,
        &["--remove"],
    );
    assert_eq!(removed.code, Some(0), "{removed:?}");
    for dir in ["bin", "lib"] {
        assert_eq!(fs::read_dir(prefix.join(dir)).unwrap().count(), 0);
    }
    fs::write(prefix.join("bin/softmetal"), "another program").unwrap();
    assert!(install(archive).errors.contains("bin/softmetal exists"));
    assert_eq!(
        fs::read(prefix.join("bin/softmetal")).unwrap(),
        b"another program"
    );
}
