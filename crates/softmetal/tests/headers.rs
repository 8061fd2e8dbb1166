//! `softmetal kernels --headers`.

use std::fs;

use test_support::require;

use crate::common::account::Account;

const SOFTMETAL: &str = env!("CARGO_BIN_EXE_softmetal");
const MODULE: &str = r#"
#include <linux/module.h>
static int answer = 42;
module_param(answer, int, 0444);
MODULE_LICENSE("GPL");
"#;

fn module_builds_and_loads(as_root: bool, kernel: &'static str, version: &str) {
    require!(program "make");
    require!(program "gcc-12");
    let Some(account) = Account::new(as_root, kernel) else {
        return;
    };
    fs::write(account.path("m.c"), MODULE).unwrap();
    let ended = account.succeed(&format!(
        r#"echo 'obj-m := m.o' > Kbuild
        make -C "$({SOFTMETAL} kernels --headers {version})" M=$PWD modules >&2
        $RUN -- sh -c 'insmod m.ko && cat /sys/module/m/parameters/answer'"#
    ));
    assert_eq!(ended.out, "42\n");
}

#[test]
#[ignore = "system test"]
fn module_builds_for_the_default_kernel() {
    module_builds_and_loads(true, "6.12", "");
}

#[test]
#[ignore = "long test"]
fn long_module_builds_for_a_named_kernel_without_root() {
    module_builds_and_loads(false, "6.1", "6.1");
}
