//! Guests that keep writing while they migrate between two sides in this process, over sockets.

mod guest;
mod preparation;

use std::fs::File;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use guest::{Guest, PAGES};
use live_migration::linux::vm_memory::GuestMemoryMmap;
use live_migration::linux::{Channel, End, GuestRam, Receiver, Security, Sender, Tls, WriteLog};
use live_migration::{Accepts, Config, DestinationPhase, Failure, Features, PageRange, Prepaging};
use rustix::mm::{UserfaultfdFlags, userfaultfd};

/// Fails unless the kernel permits this user to log writes.
fn probe_write_log() -> io::Result<()> {
    let memory = guest::memory();
    WriteLog::start(&GuestRam::new(&memory).unwrap()).map(drop)
}

/// Checks that this user may log writes and handle kernel-mode page faults with userfaultfd.
/// Otherwise it reports that the test is skipped.
fn can_post_copy() -> bool {
    test_support::require!("userfaultfd-wp-async", probe_write_log());
    let device = File::options()
        .read(true)
        .write(true)
        .open("/dev/userfaultfd");
    // SAFETY: the descriptor has no effect, because no memory is registered with it.
    let by_system_call = unsafe { userfaultfd(UserfaultfdFlags::CLOEXEC) };
    test_support::require!(
        "privileged-userfaultfd",
        device.is_ok() || by_system_call.is_ok()
    );
    true
}

/// Migrates a guest over connections made by `connect` and `accept`, and returns the receiver that
/// holds it.
fn migrate(
    config: Config,
    memory: fn() -> GuestMemoryMmap,
    mut connect: impl FnMut() -> Vec<Channel>,
    mut accept: impl FnMut() -> io::Result<Channel> + Send,
) -> Receiver<guest::DestinationHost> {
    let (here, there) = (memory(), memory());
    let ram = GuestRam::new(&here).unwrap();
    let mut accepts = Accepts::new(ram.layout(7));
    accepts.features = accepts.features.and(Features::FENCE);
    let target = GuestRam::new(&there).unwrap();
    let receiver = Receiver::new(accepts, &target, guest::DestinationHost::new(&there));
    let guest = Guest::start(&here);
    let source = guest::Source::new(&ram, guest);
    let mut sender = Sender::new(config, ram, source, 7, 1).unwrap();
    let has_failed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let receives = scope.spawn(|| {
            while !has_failed.load(Ordering::SeqCst) {
                let end = receiver.run(&mut accept);
                if end.is_ok_and(|end| end != End::LinkLost) {
                    return;
                }
            }
        });
        loop {
            match sender.run(connect()) {
                End::LinkLost => {}
                End::Finished(Ok(())) => break,
                end => {
                    // Unblock the receiver before panicking. It may be waiting in `accept`, and the
                    // scope joins it.
                    has_failed.store(true, Ordering::SeqCst);
                    drop(connect());
                    panic!("{end:?}");
                }
            }
        }
        receives.join().unwrap();
    });
    assert_eq!(receiver.phase(), DestinationPhase::Running);
    // The migrated guest's memory must hold exactly what it wrote.
    let mut guest = receiver.vmm().take();
    guest.check();
    assert!(sender.into_vmm().paused_once());
    receiver
}

fn unix_pair(name: &str) -> (tempfile::TempDir, PathBuf, UnixListener) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join(name);
    let listener = UnixListener::bind(&path).unwrap();
    (folder, path, listener)
}

#[test]
fn writing_guest_migrates_with_every_strategy() {
    if !can_post_copy() {
        return;
    }
    let recorded = vec![PageRange {
        first: 9,
        count: 99,
    }];
    for config in [
        Config::STOP_AND_COPY,
        Config {
            delta_pages: 100,
            ..Config::PRE_COPY
        },
        Config::POST_COPY,
        Config {
            prepaging: Prepaging::Recorded(recorded),
            ..Config::POST_COPY
        },
        Config {
            live_rounds: 3,
            downtime_goal: 0,
            delta_pages: 4000,
            zstd: cfg!(feature = "zstd").then_some(1),
            ..Config::AUTOMATIC
        },
        Config::HYBRID,
    ] {
        let (_folder, path, listener) = unix_pair("migration");
        let connect = || vec![Channel::unix(UnixStream::connect(&path).unwrap()).unwrap()];
        migrate(config, guest::memory, connect, || {
            Channel::unix(listener.accept()?.0)
        });
    }
}

#[test]
fn migrates_over_multiple_tcp_connections() {
    if !can_post_copy() {
        return;
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let connect = || {
        (0..3)
            .map(|_| Channel::tcp(TcpStream::connect(address).unwrap()).unwrap())
            .collect()
    };
    migrate(Config::HYBRID, guest::memory, connect, || {
        Channel::tcp(listener.accept()?.0)
    });
}

#[test]
fn second_address_takes_a_guest_only_with_the_credentials() {
    test_support::run_with_second_address(|| {
        let address = &format!("{}:7000", test_support::SECOND_ADDRESS);
        let open = TcpListener::bind(address).unwrap();
        let near = TcpStream::connect(address).unwrap();
        for stream in [near, open.accept().unwrap().0] {
            let refusal = Channel::tcp(stream).unwrap_err().to_string();
            assert!(refusal.contains("`cluster-credentials "), "{refusal}");
        }
        drop(open);

        let root = tempfile::tempdir().unwrap();
        let [ours, other] = ["ours", "other"].map(|name| {
            tcp_mesh::issue_credentials(&root.path().join(name)).unwrap();
            Security::Tls(Tls::from_directory(&root.path().join(name)).unwrap())
        });
        let port = ours.listen(address).unwrap();
        let accept = || Channel::over(port.accept()?);
        let dial = |security: &Security| security.dial(address, Duration::from_secs(600)).unwrap();
        for (security, kind) in [
            (&Security::Insecure, io::ErrorKind::InvalidData),
            (&other, io::ErrorKind::PermissionDenied),
        ] {
            std::thread::scope(|scope| {
                let mut stream = dial(security);
                scope.spawn(move || io::Write::write_all(&mut stream, b"a guest"));
                assert_eq!(accept().unwrap_err().kind(), kind);
            });
        }
        if can_post_copy() {
            let connect = || vec![Channel::over(dial(&ours)).unwrap()];
            migrate(Config::HYBRID, guest::memory, connect, accept);
        }
    });
}

#[test]
fn migrates_between_memory_backed_files() {
    if !can_post_copy() {
        return;
    }
    for config in [Config::PRE_COPY, Config::HYBRID] {
        let (_folder, path, listener) = unix_pair("migration");
        let connect = || vec![Channel::unix(UnixStream::connect(&path).unwrap()).unwrap()];
        let accept = || Channel::unix(listener.accept()?.0);
        let receiver = migrate(config, guest::shared_memory, connect, accept);
        // The destination must have received the preparation data while the guest was still running
        // at the source.
        assert!(*receiver.vmm().prepared.wait() == guest::hint());
    }
}

#[test]
fn huge_page_guest_keeps_latest_writes() {
    if !can_post_copy() {
        return;
    }
    for config in [Config::HYBRID, Config::POST_COPY, Config::PRE_COPY] {
        let (_folder, path, listener) = unix_pair("migration");
        let connect = || vec![Channel::unix(UnixStream::connect(&path).unwrap()).unwrap()];
        let accept = || Channel::unix(listener.accept()?.0);
        migrate(config, guest::huge_memory, connect, accept);
    }
}

/// A stream that ends after a number of bytes.
struct Short {
    stream: UnixStream,
    left: usize,
}

impl io::Write for Short {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(self.left);
        if count == 0 {
            self.stream.shutdown(std::net::Shutdown::Both)?;
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.left -= count;
        self.stream.write(&bytes[..count])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A connection that is lost after a number of bytes.
fn connection_failing_after(path: &Path, left: usize) -> Channel {
    let stream = UnixStream::connect(path).unwrap();
    let (reader, closer) = (stream.try_clone().unwrap(), stream.try_clone().unwrap());
    let writer = Short { stream, left };
    Channel::new(reader, writer, move |how| drop(closer.shutdown(how)))
}

#[test]
fn migration_survives_repeated_disconnects() {
    if !can_post_copy() {
        return;
    }
    for config in [Config::HYBRID, Config::POST_COPY] {
        let (_folder, path, listener) = unix_pair("migration");
        let mut left = 30_000;
        let connect = || {
            left = left * 3 / 2;
            vec![connection_failing_after(&path, left)]
        };
        migrate(config, guest::memory, connect, || {
            Channel::unix(listener.accept()?.0)
        });
    }
}

#[test]
fn guest_stays_at_source_on_timeout_or_cancel() {
    test_support::require!("userfaultfd-wp-async", probe_write_log());
    let memory = guest::memory();
    let ram = GuestRam::new(&memory).unwrap();
    let source = guest::Source::new(&ram, Guest::start(&memory));
    let config = Config {
        patience: 1,
        ..Config::PRE_COPY
    };
    let mut sender = Sender::new(config, ram, source, 7, 1).unwrap();
    // The other end sends nothing.
    let (near, _far) = UnixStream::pair().unwrap();
    assert_ne!(
        sender.run(vec![Channel::unix(near).unwrap()]),
        End::Finished(Ok(()))
    );
    let end = sender.wait(Duration::from_secs(10));
    assert_eq!(end, End::Finished(Err(Failure::LinkLost)));
    sender.into_vmm().stop().check();

    let ram = GuestRam::new(&memory).unwrap();
    let source = guest::Source::new(&ram, Guest::start(&memory));
    let mut sender = Sender::new(Config::PRE_COPY, ram, source, 7, 2).unwrap();
    sender.control().cancel();
    let end = sender.wait(Duration::from_secs(10));
    assert_eq!(end, End::Finished(Err(Failure::Cancelled)));
    sender.into_vmm().stop().check();
}

#[test]
fn dirty_log_reports_written_pages() {
    use live_migration::linux::vm_memory::{Bytes, GuestAddress};
    test_support::require!("userfaultfd-wp-async", probe_write_log());
    let memory = guest::memory();
    memory.write_obj(1_u64, GuestAddress(0x5008)).unwrap();
    let mut log = WriteLog::start(&GuestRam::new(&memory).unwrap()).unwrap();
    assert!(log.take().unwrap().is_empty());
    for address in [0x3ff8_u64, 0x5000, 0x6000] {
        memory.write_obj(1_u64, GuestAddress(address)).unwrap();
    }
    memory.read_obj::<u64>(GuestAddress(0x9000)).unwrap();
    assert!(log.take().unwrap().iter().eq([3, 5, 6]));
    assert!(log.take().unwrap().is_empty());
    memory.write_obj(1_u64, GuestAddress(0x4018_f000)).unwrap();
    assert!(log.take().unwrap().iter().eq([PAGES - 1]));
}

/// A connection that sends nothing must time out, so that it cannot block the real source.
#[test]
fn silent_peer_times_out() {
    let memory = guest::memory();
    let ram = GuestRam::new(&memory).unwrap();
    let accepts = Accepts::new(ram.layout(7));
    let receiver = Receiver::new(accepts, &ram, guest::DestinationHost::new(&memory));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let _stranger = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let error = receiver.run(|| Channel::tcp(listener.accept()?.0));
    let kind = error.unwrap_err().kind();
    assert!(
        matches!(kind, io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut),
        "{kind:?}"
    );
}
