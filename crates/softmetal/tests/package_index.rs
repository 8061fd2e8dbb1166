//! The lifetime of the private package index, on archives in local files.

use std::process::Command;

use test_support::require;

use crate::common::RunOutput;

fn check(script: &str) {
    require!(program "apt-get");
    require!(program "dpkg-deb");
    let directory = tempfile::tempdir().unwrap();
    // Outside the target directory, the program takes its cache from `XDG_CACHE_HOME`.
    let install = "ln \"$0\" . || cp \"$0\" .";
    let script = [install, include_str!("package_index/archives.sh"), script].join("\n");
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script, env!("CARGO_BIN_EXE_softmetal")]);
    let ended = RunOutput::from(shell.current_dir(&directory).output().unwrap());
    assert_eq!(ended.code, Some(0), "{}{}", ended.out, ended.errors);
}

#[test]
#[ignore = "system test"]
fn index_follows_replaced_and_added_sources() {
    check(
        "takes 6.12.1; grep 'need gcc-999' log
        archive two 6.12.2; sources two; takes 6.12.2
        archive three 6.12.3; sources two three; takes 6.12.3",
    );
}

#[test]
#[ignore = "system test"]
fn index_expires_and_yields_to_a_newer_one_of_the_host() {
    check(
        "takes 6.12.1; archive one 6.12.2; takes 6.12.1; downloads_nothing
        age_index; takes 6.12.2
        ./softmetal kernels --headers 6.12.1 | grep headers-6.12.1-
        archive one 6.12.3; apt-get update; takes 6.12.3",
    );
}

#[test]
#[ignore = "system test"]
fn dead_source_neither_blocks_others_nor_loses_its_lists() {
    check(
        "archive two 6.12.2; sources one two
        echo \"deb copy:$PWD/gone stable main\" > etc/sources.list.d/vendor.list
        takes 6.12.2; grep 'not updated.*gone' log
        rm -r two; age_index; takes 6.12.2",
    );
}

#[test]
#[ignore = "system test"]
fn cached_kernel_stays_usable_offline() {
    check(
        "takes 6.12.1; rm -r one; age_index
        takes 6.12.1; grep 'keeping the old index' log
        takes 6.12.1; downloads_nothing
        archive one 6.12.2; apt-get update; rm -r one
        takes 6.12.1; grep 'using the cached linux-image-6.12.1' log
        takes 6.12.1; downloads_nothing",
    );
}

#[test]
#[ignore = "system test"]
fn default_kernel_is_used_again_once_it_is_downloaded() {
    check(
        "mkdir -p cache/softmetal/guests; : > cache/softmetal/guests/unavailable-6.12-Full
        if ./softmetal kernels --headers; then exit 1; fi
        takes 6.12.1; ./softmetal kernels --headers | grep headers-6.12.1-",
    );
}
