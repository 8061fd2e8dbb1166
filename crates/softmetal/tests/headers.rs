//! `softmetal kernels --headers`, and modules for another kernel than the default.

use std::fs;

use test_support::require;

use crate::common::SOFTMETAL;
use crate::common::account::Account;

const MODULE: &str = r#"
#include <linux/module.h>
static int answer = 42;
module_param(answer, int, 0444);
MODULE_LICENSE("GPL");
"#;

#[test]
#[ignore = "system test"]
fn module_that_does_not_fit_names_its_kernel() {
    require!(program "make");
    require!(program "gcc-12");
    let Some(account) = Account::new(false, "6.1") else {
        return;
    };
    fs::write(account.path("m.c"), MODULE).unwrap();
    account.succeed(&format!(
        r#"echo 'obj-m := m.o' > Kbuild
        echo 'insmod m.ko && cat /sys/module/m/parameters/answer' > test
        make -C "$({SOFTMETAL} kernels --headers 6.1)" M=$PWD modules"#
    ));
    let run = |options: &str| {
        account.run(&format!(
            "{SOFTMETAL} run --engine=dbt {options} -- sh test"
        ))
    };
    let failed = run("");
    assert_eq!(failed.code, Some(1), "{failed:?}");
    let (_, advice) = failed.errors.split_once(": pass ").expect(&failed.errors);
    let passed = run(advice.split(',').next().unwrap());
    assert_eq!(passed.out, "42\n", "{passed:?}");
}
