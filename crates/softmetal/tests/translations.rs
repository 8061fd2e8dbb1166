//! The cache of translated code.

use std::fs;
use std::io::Read;
use std::process::Stdio;

use test_support::require;
use vmm_sandbox::Landlock;

use crate::common::{boot, run};

#[test]
#[ignore = "system test"]
fn cached_code_does_not_change_the_digest() {
    let [without, _, with] = [&["--no-translation-cache"][..], &[], &[]].map(|options| {
        let ended = run(&[&["--icount", "--counters", "--run", "ls /"], options].concat());
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let text = ended.out + &ended.errors;
        let line = |words| {
            text.lines()
                .find(|line| line.contains(words))
                .map(str::to_owned)
        };
        (line("final state").unwrap(), line("loaded from the cache"))
    });
    assert_eq!(without, (with.0, None));
    assert!(
        with.1
            .unwrap()
            .contains(|digit| ('1'..='9').contains(&digit))
    );
}

/// For each descriptor that the running VMM has open on the cache, returns whether it is writable.
fn descriptors(options: &[&str]) -> Vec<bool> {
    let mut command = boot(&[options, &["--", "sh", "-c", "echo; cat"]].concat());
    let mut vmm = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    vmm.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let links = fs::read_dir(format!("/proc/{}/fd", vmm.id()))
        .unwrap()
        .flatten();
    let found = links
        .filter(|link| {
            link.path()
                .read_link()
                .is_ok_and(|path| path.to_string_lossy().contains(".dbtcode"))
        })
        .map(|link| !link.metadata().unwrap().permissions().readonly())
        .collect();
    assert!(vmm.wait().unwrap().success());
    found
}

#[test]
#[ignore = "system test"]
fn isolated_vmm_opens_the_cache_read_only() {
    require!("landlock", Landlock::of_host() >= Landlock::TRUNCATION);
    assert!(descriptors(&[]).contains(&true));
    assert_eq!(descriptors(&["--isolate", "--share", ".:ro"]), [false]);
    assert!(descriptors(&["--no-translation-cache"]).is_empty());
}
