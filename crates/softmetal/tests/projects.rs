//! Runs the commands in the README of each of `examples/ci-projects`, as root and as an ordinary
//! user, and again with a planted fault.

use std::fs;

use test_support::require;

use crate::common::account::Account;

const PROJECTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/ci-projects");

struct Project {
    name: &'static str,
    /// The programs that the host needs.
    programs: &'static [&'static str],
    /// A file, a text in it, and the faulty replacement.
    fault: [&'static str; 3],
    /// What the run with the fault must print.
    cause: &'static str,
}

const SUDO: Project = Project {
    name: "sudo",
    programs: &["sudo"],
    fault: ["install.sh", "mode=700", "mode=755"],
    cause: "FAILED: other users cannot read the spool",
};

/// With the fault, the script still succeeds. Only the kernel's warning fails the run.
const MODULE: Project = Project {
    name: "module",
    programs: &["make", "gcc-12"],
    fault: ["tally.c", "atomic_long_dec(&pending);", ""],
    cause: "tally: requests were not completed",
};

const EBPF: Project = Project {
    name: "ebpf",
    programs: &["make", "clang"],
    fault: ["calls.bpf.c", "if (count)", ""],
    cause: "invalid mem access 'map_value_or_null'",
};

impl Project {
    fn check(&self, as_root: bool) {
        for &program in self.programs {
            require!(program program);
        }
        let Some(account) = Account::new(as_root, "6.12") else {
            return;
        };
        account.succeed(&format!(
            "cp -R '{PROJECTS}/{}/.' .; mkdir ~/bin; ln -s \"${{RUN%% run *}}\" ~/bin/softmetal",
            self.name
        ));
        let readme = fs::read_to_string(account.path("README.md")).unwrap();
        let (commands, output) = recipe(&readme);
        let script = format!("export PATH=~/bin:$PATH SOFT_KVM=soft\n{commands}");
        let passed = account.succeed(&script);
        for line in output {
            assert!(passed.out.contains(line), "no {line:?} in {passed:?}");
        }

        let [file, right, wrong] = self.fault;
        let text = fs::read_to_string(account.path(file)).unwrap();
        assert!(text.contains(right), "no {right:?} in {file}");
        fs::write(account.path(file), text.replace(right, wrong)).unwrap();
        let failed = account.run(&script);
        assert_ne!(failed.code, Some(0), "{failed:?}");
        let has_cause = failed.out.contains(self.cause) || failed.errors.contains(self.cause);
        assert!(has_cause, "{failed:?}");
    }
}

/// The commands in a README's `console` blocks, and the lines of output that it shows.
fn recipe(readme: &str) -> (String, Vec<&str>) {
    let blocks = readme
        .split("```")
        .filter_map(|block| block.strip_prefix("console\n"));
    let (mut commands, mut output) = (String::new(), Vec::new());
    for line in blocks.flat_map(str::lines) {
        match line.strip_prefix("$ ") {
            Some(command) => commands.extend([command, "\n"]),
            None => output.push(line),
        }
    }
    (commands, output)
}

#[test]
#[ignore = "long test"]
fn long_sudo_project_as_root() {
    SUDO.check(true);
}

#[test]
#[ignore = "system test"]
fn sudo_project_as_ordinary_user() {
    SUDO.check(false);
}

#[test]
#[ignore = "long test"]
fn long_module_project_as_root() {
    MODULE.check(true);
}

#[test]
#[ignore = "long test"]
fn long_module_project_as_ordinary_user() {
    MODULE.check(false);
}

#[test]
#[ignore = "long test"]
fn long_ebpf_project_as_root() {
    EBPF.check(true);
}

#[test]
#[ignore = "system test"]
fn ebpf_project_as_ordinary_user() {
    EBPF.check(false);
}
