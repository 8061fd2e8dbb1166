//! Linux programs that read and write a shared host directory.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use example_support::cli;
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_unikernels");

/// Runs shell commands with `directory` shared; `how` is the rest of the `--share` argument.
fn shell(directory: &Path, how: &str, commands: &str) -> (Option<i32>, String) {
    let share = format!("{}{how}", directory.display());
    let arguments = ["program", "--share", &share, "/bin/sh", "-c", commands];
    cli::run(PROGRAM, &arguments)
}

#[test]
fn shell_reads_and_writes_shared_directory() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::create_dir(path("inner")).unwrap();
    fs::write(path("inner/a"), "from the host\n").unwrap();
    symlink("inner/a", path("link")).unwrap();
    let long: String = (0..30_000).map(|number| format!("{number}\n")).collect();
    fs::write(path("long"), &long).unwrap();
    let commands = "cd /mnt && read -r line < link && echo \"$line\"; echo *; \
        echo one > new; echo two >> new; : > empty; umask 077; \
        n=0; while read -r line; do n=$((n + line)); done < long; echo $n; \
        [ -d inner ] && [ ! -e nothing ] && [ -s new ] && [ ! -s empty ] && cd inner && echo in > ../from-inner; \
        exec 2>&1; read -r line < nothing; echo x > /mnt/long/x; exit 7";
    let (code, printed) = shell(directory.path(), "", commands);
    assert_eq!(code, Some(7), "{printed}");
    assert!(
        printed.starts_with("from the host\ninner link long\n449985000\n"),
        "{printed}"
    );
    assert!(
        printed.contains("cannot open nothing: No such file"),
        "{printed}"
    );
    assert!(
        printed.contains("cannot create /mnt/long/x: Directory nonexistent")
            || printed.contains("Not a directory"),
        "{printed}"
    );
    assert_eq!(fs::read_to_string(path("new")).unwrap(), "one\ntwo\n");
    assert_eq!(fs::read_to_string(path("from-inner")).unwrap(), "in\n");
    assert_eq!(fs::metadata(path("empty")).unwrap().len(), 0);
}

#[test]
fn read_only_share_rejects_writes() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("a"), "kept\n").unwrap();
    let commands =
        "exec 2>&1; cd /srv/own && read -r line < a && echo $line; echo x > a; echo x > b; exit 3";
    let (code, printed) = shell(directory.path(), ":/srv/own:ro", commands);
    assert_eq!(code, Some(3), "{printed}");
    assert!(printed.starts_with("kept\n"), "{printed}");
    assert_eq!(
        printed.matches("Read-only file system").count(),
        2,
        "{printed}"
    );
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

/// The host can read a database that the guest has written.
#[test]
fn host_reads_database_written_by_guest() {
    require!(program "sqlite3");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("a.db");
    let queries = "create table t(a integer primary key, b);
        with recursive n(i) as (select 1 union all select i + 1 from n where i < 3000) insert into t select i, hex(i * i) from n;
        delete from t where a % 3 = 0; vacuum; pragma integrity_check;";
    let mut guest = Command::new(PROGRAM)
        .args(["program", "--stdin", "--share"])
        .arg(directory.path())
        .args(["sqlite3", "-batch", "/mnt/a.db"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    guest
        .stdin
        .take()
        .unwrap()
        .write_all(queries.as_bytes())
        .unwrap();
    let output = guest.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "ok\n");
    let look = "pragma integrity_check; select count(*), max(length(b)) from t;";
    let host = Command::new("sqlite3")
        .arg(&file)
        .arg(look)
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&host.stdout), "ok\n2000|14\n");
    assert_eq!(
        fs::read_dir(directory.path()).unwrap().count(),
        1,
        "no journal is left"
    );
}

#[test]
fn nginx_sees_host_file_changes() {
    require!(program "apt-get");
    let directory = tempfile::tempdir().unwrap();
    let site = directory.path().join("site");
    fs::create_dir(&site).unwrap();
    // Make the directories world-readable, because the packaged nginx does not run its workers as
    // root.
    for path in [directory.path(), &site] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let settings = directory.path().join("nginx.conf");
    let text = "daemon off; master_process off; user root; events {}
        http { access_log off; server { listen 80; root /mnt; } }";
    fs::write(&settings, text).unwrap();
    let mut program = Command::new(PROGRAM)
        .args(["program", "--package", "nginx", "--port", "0:80", "--share"])
        .arg(format!("{}:ro", site.display()))
        .arg(format!("--file={}:/etc/own.conf", settings.display()))
        .args(["nginx", "-c", "/etc/own.conf"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let printed = BufReader::new(program.stderr.take().unwrap());
    let mut printed = printed.lines().map(Result::unwrap);
    // Skip the list of packages, and find the line that names the forwarded port.
    let line = printed.find(|line| line.starts_with("port 80 ")).unwrap();
    let address: SocketAddr = line.rsplit(' ').next().unwrap().parse().unwrap();
    assert!(address.ip().is_loopback());
    let ask = |page: &str| {
        let mut client = TcpStream::connect(address).unwrap();
        let mut answer = Vec::new();
        // A request before nginx is ready gets an empty response.
        let asked = write!(client, "GET /{page} HTTP/1.0\r\n\r\n");
        let _ = asked.and_then(|()| client.read_to_end(&mut answer));
        answer
    };
    // Retry until nginx listens. Before that, connections are closed without a response.
    while !ask("nothing").starts_with(b"HTTP/1.1 404") {}
    let long: Vec<u8> = (0..300_000_u32).map(|at| (at % 251) as u8).collect();
    fs::write(site.join("long"), &long).unwrap();
    assert!(ask("long").ends_with(&long));
    fs::write(site.join("long"), "shorter now").unwrap();
    assert!(ask("long").ends_with(b"\r\n\r\nshorter now"));
    program.kill().unwrap();
    program.wait().unwrap();
}
