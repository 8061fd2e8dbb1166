//! Runs the tests of [`crate::api`] on Linux's own `kvm-amd`, in a guest with SVM, and compares
//! the traces of seeded requests. `SOFT_KVM_SEEDS` sets the number of sequences.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian, kernel};
use machine::Machine;

use crate::api::sequences;
use crate::server;

/// Returns the files that the guest needs to run this test binary: the binary as `bin/tests`, and
/// its shared libraries in the same directory.
fn own_files() -> Vec<(String, Vec<u8>)> {
    let program = env::current_exe().unwrap();
    let listed =
        String::from_utf8(Command::new("ldd").arg(&program).output().unwrap().stdout).unwrap();
    let libraries = listed
        .split_whitespace()
        .map(Path::new)
        .filter(|path| path.is_absolute());
    let libraries = libraries.map(|path| (path.file_name().unwrap().to_str().unwrap(), path));
    let all = libraries.chain([("tests", program.as_path())]);
    all.map(|(name, path)| (format!("bin/{name}"), fs::read(path).unwrap()))
        .collect()
}

fn seeds() -> u64 {
    env::var("SOFT_KVM_SEEDS").map_or(20, |seeds| seeds.parse().unwrap())
}

fn compare_with(version: &str) {
    let files = debian::obtain_version(version, Flavour::Cloud, None);
    let files = test_support::require!("debian-packages", files);
    let seeds = seeds();
    let mut programs = own_files();
    programs.push(("bin/trace".into(), sequences::trace(seeds).into()));
    let commands = format!(
        "SOFT_KVM=host {}=/bin/trace /bin/ld-linux-x86-64.so.2 --library-path /bin \
         /bin/tests --color never --nocapture api::",
        sequences::EXPECTED
    );
    let (busybox, modules) = (
        fs::read(&files.busybox).unwrap(),
        files.modules(&["kvm_amd"]).unwrap(),
    );
    let disk = RamDisk::new(&busybox, Addressing::Manual)
        .with_commands(Some(&commands))
        .with_disk(&modules)
        .with_programs(&programs);
    let mut guest = Machine::builder(kernel::read(&files.kernel).unwrap())
        .svm()
        .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
        .initrd(disk.build().unwrap())
        .memory((1024 + 8 * seeds) << 20)
        .time_limit(Duration::from_secs(300 + seeds))
        .build()
        .unwrap();
    let ended = guest.run_to_end();
    let console = guest.console();
    let has_passed = console.contains("test result: ok") && console.contains("expected_trace");
    // `require!` reports a skip in the guest on standard error, which is the console.
    assert!(
        has_passed && !console.contains("SKIPPED"),
        "{ended:?}\n{console}"
    );
}

#[test]
#[ignore = "system test"]
fn ioctl_trace_matches_real_kvm_of_linux_6_12() {
    compare_with("6.12");
}

#[test]
#[ignore = "long test"]
fn long_ioctl_trace_matches_real_kvm_of_linux_6_1() {
    compare_with("6.1");
}

/// Compares the server's trace with the preloaded library's, which other tests compare with Linux.
#[test]
#[ignore = "system test"]
fn server_trace_matches_the_library() {
    test_support::require!("kvm-server", server::probe());
    let trace = tempfile::NamedTempFile::new().unwrap();
    fs::write(&trace, sequences::trace(seeds())).unwrap();
    server::assert_passes(server::tests("expected_trace").env(sequences::EXPECTED, trace.path()));
}
