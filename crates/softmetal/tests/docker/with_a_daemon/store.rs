//! The store stays usable after its VM was killed, and after the host ran out of space.

use std::os::unix::net::UnixStream;

use rustix::net::sockopt::socket_peercred;

use super::*;

#[test]
#[ignore = "long test"]
fn long_docker_image_survives_killing_the_vm() {
    require!(program "apt-get");
    let setting = Setting::new();
    assert_eq!(setting.run("one", &["env"]).code, Some(0));
    // `docker tag` syncs a file, which also commits the imported layer's metadata to disk.
    let import = "cp busybox echo; tar c echo | docker import - new; docker tag new other";
    setting.succeeds("one", import);
    let mut socket = UnixStream::connect(setting.0.path().join("docker/docker.sock")).unwrap();
    kill_process(socket_peercred(&socket).unwrap().pid, Signal::KILL).unwrap();
    // Block until the killed process has exited and its socket is closed.
    let _ = socket.read(&mut [0]);
    let output = setting.succeeds("one", "docker run --rm --pull never new /echo works");
    assert_eq!(output, "works\n");
}

/// A script that leaves 8 MiB free and writes 100 MiB twice. Its arguments are `softmetal` and a
/// busybox.
const FILL_AND_PRUNE: &str = r#"
mkdir store; mount -t tmpfs -o size=1G none store
with_docker() { "$0" docker --store store -- sh -ec "$1"; }
cp "$1" busybox
with_docker 'tar c busybox | docker import - box
    docker run box /busybox dd if=/busybox of=/copy bs=1M' >&2
fill='docker run box /busybox dd if=/dev/zero of=/large bs=1M count=100 conv=fsync'
take_space='fallocate -l $((($(stat -f -c %a store) - 2048) * 4096)) store/other'
for script in "$take_space; $fill" "$fill"; do
    with_docker "$script" > log 2>&1 || grep -om 1 'the store is full' log
    cat log >&2
done
with_docker 'docker container prune -f >&2; docker ps -aq; docker run --rm box /busybox echo works'
"#;

#[test]
#[ignore = "long test"]
fn long_docker_reports_full_disk_and_recovers_after_prune() {
    require!(program "apt-get");
    require!(program "unshare");
    let dir = tempfile::tempdir().unwrap();
    let in_namespace = |script| {
        let mut command = Command::new("unshare");
        command.args(["-rm", "sh", "-ec", script]).current_dir(&dir);
        command
    };
    let probe = in_namespace("mount -t tmpfs none .").output();
    require!("user-namespaces", probe.unwrap().status.success());
    let busybox = debian::obtain(Flavour::Full, None).unwrap().busybox;
    let mut command = in_namespace(FILL_AND_PRUNE);
    command.arg(SOFTMETAL).arg(busybox);
    let ended = RunOutput::from(command.output().unwrap());
    let expected = "the store is full\nthe store is full\nworks\n";
    assert_eq!((ended.code, &*ended.out), (Some(0), expected), "{ended:?}");
}
