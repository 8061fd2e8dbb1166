//! Tests that RDRAND returns repeatable values only in replays and deterministic runs.

use std::collections::BTreeSet;

use iced_x86::code_asm::*;

use crate::common::{TempFile, kernel, print, run};

/// A kernel that prints 16 random letters.
fn guest() -> TempFile {
    let letters = |a: &mut CodeAssembler| {
        for _ in 0..16 {
            a.rdrand(eax).unwrap();
            a.and(al, 15).unwrap();
            a.add(al, 0x61).unwrap();
            print(a);
        }
    };
    TempFile::new("kernel", &kernel(letters))
}

fn rdrand_output(arguments: &[&str]) -> String {
    let ended = run(&[&["--engine", "dbt", "--memory", "16"], arguments].concat());
    assert_eq!(ended.code, Some(0), "{ended:?}");
    ended.out[..16].to_owned()
}

#[test]
fn rdrand_values_repeat_only_in_deterministic_runs() {
    let guest = guest();
    for (options, repeats) in [
        (&[][..], false),
        (&["--check", "lockstep"], false),
        (&["--icount"], true),
    ] {
        let arguments = [&["--kernel", guest.path(), "--rdrand"], options].concat();
        assert_eq!(
            rdrand_output(&arguments) == rdrand_output(&arguments),
            repeats,
            "{options:?}"
        );
    }
}

#[test]
fn replay_repeats_rdrand_values_but_restore_does_not() {
    let guest = guest();
    let [first, second] =
        ["first", "second"].map(|name| guest.dir().join(name).display().to_string());
    let recorded = rdrand_output(&["--kernel", guest.path(), "--rdrand", "--record", &first]);
    assert_eq!(rdrand_output(&["--replay", &first]), recorded);
    let again = rdrand_output(&["--restore", &first, "--record", &second]);
    assert_eq!(rdrand_output(&["--replay", &second]), again);
    let restored = || rdrand_output(&["--restore", &first]);
    assert_eq!(
        BTreeSet::from([recorded, again, restored(), restored()]).len(),
        4
    );
}
