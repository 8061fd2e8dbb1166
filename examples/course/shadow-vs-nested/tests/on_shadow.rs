//! Debian on shadow tables prints what it prints without them.

use std::path::PathBuf;

use example_support::cli::{self, ends_with, succeed};
use guest_paging::shadow::Config;
use linux_guests::debian::{self, Files};
use linux_guests::{Flavour, initramfs};
use machine::replay::Replay;
use machine::x86_dbt::internal::mmu::ShadowError;
use machine::{Machine, greeting};
use test_support::require;

use crate::PROGRAM;

const POLICIES: [&str; 5] = ["off", "discard", "cache", "update", "out-of-sync"];
/// Skips two slow parts of the boot.
const COMMAND_LINE: &str = "console=ttyS0 quiet cryptomgr.notests panic=-1 noisapnp \
                            initcall_blacklist=cubictcp_register";

/// Runs `commands` under each policy, and returns their output, which must always be the same.
fn output(files: &Files, packages: &[PathBuf], policies: &[&str], commands: &str) -> String {
    let busybox = std::fs::read(&files.busybox).unwrap();
    let commands = format!("echo BEGIN; {commands}; echo END");
    let addressing = initramfs::Addressing::Manual;
    let mut archive = initramfs::build(&busybox, Some(&commands), &[], addressing).unwrap();
    archive.extend(initramfs::of_folders(packages).unwrap());
    let initrd = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&initrd, archive).unwrap();
    let [kernel, initrd] = [&*files.kernel, initrd.path()].map(|path| path.to_str().unwrap());
    let memory = if packages.is_empty() { "128" } else { "1024" };
    let guest = ["--kernel", kernel, "--initrd", initrd, "--memory", memory];
    let rest = ["--cmdline", COMMAND_LINE, "--shadow", &policies.join(",")];
    let printed = succeed(PROGRAM, &[&guest[..], &rest].concat());

    let exits =
        |policy, column: usize| -> u64 { cli::cells(&printed, policy)[column].parse().unwrap() };
    let (fills, writes) = (3, 5);
    assert!(exits("cache", fills) < exits("discard", fills));
    assert!(exits("out-of-sync", fills) > 1000);
    assert!(exits("out-of-sync", writes) < exits("update", writes));

    let runs = printed.split("BEGIN").skip(1);
    let outputs = Vec::from_iter(runs.map(|run| run.split_once("END").unwrap().0));
    assert_eq!(outputs, vec![outputs[0]; policies.len()]);
    outputs[0].replace('\r', "")
}

/// Processes that fork, exchange data, and reuse each other's frames.
fn assert_boots(files: &Files, architecture: &str) {
    let commands = "uname -m; for i in 1 2 3; do seq 200 | sort -rn | tac | md5sum; done";
    // From the host's `seq 200 | md5sum`.
    let sums = "304f7b9574921ad21a2bc72f200483d7  -\n".repeat(3);
    let expected = format!("\n{architecture}\n{sums}");
    assert_eq!(output(files, &[], &POLICIES[1..], commands), expected);
}

#[test]
fn debian_boots_in_4_level_paging() {
    require!(program "apt-get");
    assert_boots(&debian::obtain(Flavour::Cloud, None).unwrap(), "x86_64");
}

#[test]
#[ignore = "long test"]
fn long_debian_boots_in_pae_paging() {
    require!(program "apt-get");
    assert_boots(&debian::obtain_i386().unwrap(), "i686");
}

const COMPILER: [&str; 2] = ["gcc", "libc6-dev"];

fn assert_compiles(files: &Files, packages: &[PathBuf]) {
    let commands = r#"cd /tmp; export PATH=/usr/bin:$PATH
cat > primes.c << 'EOF'
#include <stdio.h>
#include <stdlib.h>
int main(void) {
    int count = 0, limit = 1000000;
    char *is_multiple = calloc(limit, 1);
    for (int n = 2; n < limit; n++) {
        if (is_multiple[n]) continue;
        count++;
        for (int m = 2 * n; m < limit; m += n) is_multiple[m] = 1;
    }
    printf("%d primes\n", count);
}
EOF
gcc -O2 -o primes primes.c && ./primes && md5sum primes"#;
    let printed = output(files, packages, &POLICIES, commands);
    let is_right = printed.starts_with("\n78498 primes\n") && printed.ends_with("  primes\n");
    assert!(is_right, "{printed}");
}

#[test]
#[ignore = "long test"]
fn long_debian_compiles_in_4_level_paging() {
    require!(program "apt-get");
    let files = debian::obtain(Flavour::Cloud, None).unwrap();
    assert_compiles(&files, &debian::packages(&COMPILER).unwrap());
}

#[test]
#[ignore = "long test"]
fn long_debian_compiles_in_pae_paging() {
    require!(program "apt-get");
    let files = debian::obtain_i386().unwrap();
    assert_compiles(&files, &debian::packages_i386(&COMPILER).unwrap());
}

#[test]
fn shadow_needs_a_kernel_and_takes_no_options_of_the_model() {
    ends_with(2, PROGRAM, &["--shadow", "cache"]);
    let arguments = ["--kernel", "vmlinuz", "--shadow", "cache", "--rounds", "2"];
    ends_with(2, PROGRAM, &arguments);
}

#[test]
fn machine_keeps_shadow_paging_across_a_restore_and_refuses_two_vcpus() {
    let config = Some(Config::new(1 << 16, 64));
    let builder = || Machine::builder(greeting("one two"));
    let mut machine = builder().build().unwrap();
    machine.parts_mut().0.set_shadow_paging(config).unwrap();
    machine.run_until("one").unwrap();
    let saved = machine.save().unwrap();
    machine.restore(&saved).unwrap();
    assert_eq!(machine.processor().mmu().shadow_config(), config);

    let mut machine = builder().processors(2).build().unwrap();
    let refused = machine.parts_mut().0.set_shadow_paging(config);
    assert_eq!(refused, Err(ShadowError::Processors));
}

#[test]
#[should_panic = "cannot be recorded or replayed"]
fn machine_on_shadow_tables_does_not_replay() {
    let mut machine = Machine::builder(greeting("one")).build().unwrap();
    let (engine, board) = machine.parts_mut();
    engine
        .set_shadow_paging(Some(Config::new(1 << 16, 64)))
        .unwrap();
    Replay::of_nothing().run_to(engine, board, 1).unwrap();
}
