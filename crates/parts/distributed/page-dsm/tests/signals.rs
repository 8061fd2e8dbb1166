//! Tests that accessing a lost page raises SIGBUS, which either kills the process or runs the
//! application's own handler.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;

use page_dsm::linux::{Faults, JoinError, Options, Peers, Region};

const SIGBUS: i32 = 7;
/// The exit code of the child process if its own SIGBUS handler has run.
const HANDLED: i32 = 77;
const SKIPPED: i32 = 78;
/// The environment variable that tells a child process of this test what to do.
const CHILD_ENV: &str = "PAGE_DSM_TOUCHES_A_LOST_PAGE";

#[test]
fn a_lost_page_is_a_bus_error() {
    if let Ok(mode) = std::env::var(CHILD_ENV) {
        return touch_lost_page(&mode);
    }
    for faults in ["service", "thread"] {
        let ended = run_child(&format!("{faults}, default"));
        test_support::require!("userfaultfd", ended.code() != Some(SKIPPED));
        assert_eq!(ended.signal(), Some(SIGBUS), "{faults}: {ended}");
        let ended = run_child(&format!("{faults}, handler"));
        assert_eq!(ended.code(), Some(HANDLED), "{faults}: {ended}");
    }
}

/// Runs `touch_lost_page` in a child process.
fn run_child(mode: &str) -> ExitStatus {
    let name = "signals::a_lost_page_is_a_bus_error";
    let mut process = Command::new(std::env::current_exe().unwrap());
    let ended = process
        .args([name, "--exact"])
        .env(CHILD_ENV, mode)
        .output();
    ended.unwrap().status
}

fn touch_lost_page(mode: &str) {
    if mode.ends_with("handler") {
        let always = Arc::new(AtomicBool::new(true));
        signal_hook::flag::register_conditional_shutdown(SIGBUS, HANDLED, always).unwrap();
    }
    let faults = if mode.starts_with("thread") {
        Faults::Thread
    } else {
        Faults::Service
    };
    let directory = tempfile::tempdir().unwrap();
    let join = |node| {
        let peers = Peers::Folder(directory.path().into());
        match Region::join_with(Options::new(node, 2, peers, 4), faults) {
            Err(JoinError::Memory(_)) => std::process::exit(SKIPPED),
            region => region.unwrap(),
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            let region = join(0);
            region[1024].store(7, SeqCst);
            region[0].store(1, SeqCst);
            while region[0].load(SeqCst) == 1 {
                thread::yield_now();
            }
            drop(region);
        });
        let region = join(1);
        while region[0].load(SeqCst) == 0 {
            thread::yield_now();
        }
        region[0].store(2, SeqCst);
        while region.lost() != [1024] {
            thread::yield_now();
        }
        region[1024].load(SeqCst);
    });
}
