//! The network device behind QEMU's `-netdev vhost-user`, with iPXE as its driver.

use std::process::Command;

use example_vhost_user::device::{Adapter, Role};
use test_support::require;
use vhost_user::{Daemon, Listener};

#[test]
fn firmware_gets_its_frames_back() {
    require!(program "qemu-system-x86_64");
    let folder = tempfile::tempdir().unwrap();
    let listener = Listener::bind(folder.path().join("socket")).unwrap();
    let options = "120 qemu-system-x86_64 -accel tcg -nodefaults -display none -m 64M \
        -machine memory-backend=m -object memory-backend-memfd,id=m,size=64M,share=on \
        -chardev socket,id=c,path=socket -netdev vhost-user,id=n,chardev=c \
        -device virtio-net-pci,netdev=n,bootindex=0";
    let mut qemu = Command::new("timeout")
        .args(options.split(' '))
        .current_dir(&folder)
        .spawn()
        .unwrap();
    let mut daemon = Daemon::new(
        listener.accept().unwrap(),
        Adapter::new(Role::Loopback, None),
        (),
    )
    .unwrap();
    while let given @ ..3 = daemon.with(|adapter, ()| adapter.passed.given) {
        assert!(daemon.step().unwrap(), "only {given} frames returned");
    }
    // `timeout` passes this signal on.
    let process = rustix::process::Pid::from_child(&qemu);
    rustix::process::kill_process(process, rustix::process::Signal::TERM).unwrap();
    daemon.run().unwrap();
    qemu.wait().unwrap();
    assert_eq!(daemon.counters().failures, 0);
}
