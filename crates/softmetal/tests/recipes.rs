//! Tests that the recipes in `doc/tests.md` give the same results in a guest as on the host.

use std::fs;

use test_support::{require, sized};

use crate::common::account::{Account, for_each_account};
use crate::common::run;

/// A cargo workspace whose member's test writes to the target directory and to the workspace, and
/// uses AVX2.
const CARGO: &str = r#"
mkdir -p rust/member/tests; cd rust
printf '[workspace]\nmembers = ["member"]\nresolver = "2"\n' > Cargo.toml
printf '[package]\nname = "member"\nedition = "2021"\n' > member/Cargo.toml
[ -e member/tests/t.rs ] || echo '#[test] // Of this project, not of our workspace.
fn writes() {
    std::fs::write(concat!(env!("CARGO_TARGET_TMPDIR"), "/x"), "target ").unwrap();
    std::fs::write("../x", is_x86_feature_detected!("avx2").to_string()).unwrap();
}' > member/tests/t.rs
export RUSTC="${CARGO%/*}/rustc" CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER="$RUNNER"
"$CARGO" test -q --offline --target-dir ~/target >&2
cat ~/target/tmp/x x; rm ~/target/tmp/x x
"#;
const GO: &str = r#"
mkdir -p go/a go/b; cd go; export GOCACHE=~/.cache/go-build
printf 'module m\ngo 1.19\n' > go.mod
for p in a b; do
    printf 'package %s\nfunc F() int { return 1 }\nfunc G() int { return 2 }\n' $p > $p/m.go
    printf 'package %s\nimport "testing"\nfunc TestF(t *testing.T) { F() }\n' $p > $p/m_test.go
done
go test -v -vet=off -count=1 -exec "$RUNNER" -coverprofile=c.out ./... >&2
sort c.out; rm c.out
"#;
const PYTEST: &str = r#"
mkdir -p python/tests; cd python/tests
echo '[pytest]' > ../pytest.ini
echo 'import pathlib
def test_passes(tmp_path):
    (tmp_path / "x").write_text("x")
    (pathlib.Path.home() / ".cache/tool").mkdir(parents=True)
def test_fails():
    assert False' > test_it.py
$RUNNER pytest-3 -q --junitxml=../report.xml >&2 || echo "code $?"
grep -o 'errors=.*tests="[0-9]*"' ../report.xml; cat ../.pytest_cache/v/cache/lastfailed
rm -rf ../report.xml ../.pytest_cache ~/.cache/tool
"#;
const WARM: &str = "$RUN --timeout=300 --warm --";

fn recipes_work(account: &Account) {
    writes_to_home_are_discarded(account);
    require!(program "pytest-3");
    let mut recipes = vec![(CARGO, "target"), (PYTEST, "failures=\"1\"")];
    // Go first compiles its standard library, which takes longer than all the rest.
    if sized(false, true) {
        require!(program "go");
        recipes.push((GO, "m/b/m.go"));
    }
    for (recipe, expected) in recipes {
        let [host, guest] =
            ["env", WARM].map(|runner| account.succeed(&format!("RUNNER=\"{runner}\"{recipe}")));
        assert!(host.out.contains(expected), "{host:?}");
        assert_eq!(guest.out, host.out, "{guest:?}");
        assert!(!guest.errors.contains("/go-build"), "{guest:?}");
    }
}

fn writes_to_home_are_discarded(account: &Account) {
    account.succeed("mkdir ~/old; echo one > ~/old/file");
    let script = "echo two >> ~/old/file; mv ~/old ~/new; cat ~/new/file > kept; : > ~/\"a\nexit 0\"
        stat -c %a ~; grep -e ^flags -e ^model /proc/cpuinfo; uname -r; cut -d \" \" -f 2,3 /proc/mounts; exit 3";
    let [cold, warm] = ["$RUN --timeout=300 --", WARM]
        .map(|runner| account.run(&format!("{runner} sh -ec '{script}'")));
    assert_eq!(cold.code, Some(3), "{cold:?}");
    assert!(
        cold.errors.contains("~/new, ~/old were discarded"),
        "{cold:?}"
    );
    assert_eq!(
        (warm.code, warm.out, warm.errors),
        (cold.code, cold.out, cold.errors)
    );
    assert_eq!(fs::read(account.path("kept")).unwrap(), b"one\ntwo\n");
    assert_eq!(fs::read(account.path("../old/file")).unwrap(), b"one\n");
    let refused = account.run("$RUN --timeout=300 --warm --share .:ro -- touch new");
    assert!(refused.errors.contains("add --share DIR"), "{refused:?}");
    let lost = account.succeed(&format!("{WARM} touch /tmp/report"));
    assert!(
        lost.errors.contains("/tmp/report were discarded"),
        "{lost:?}"
    );
}

for_each_account!(recipes_work);

#[test]
fn errors_suggest_a_remedy() {
    for (line, advice) in [
        ("--install hello --share missing -- hello", "use --run"),
        ("--guest embedded --memory 1", "--memory 1G"),
        ("--isolate -- true", "add --share ."),
    ] {
        let ended = run(&line.split(' ').collect::<Vec<_>>());
        assert!(
            ended.code == Some(2) && ended.errors.contains(advice),
            "{ended:?}"
        );
    }
}

#[test]
#[ignore = "long test"]
fn long_each_listed_kernel_runs_host_programs() {
    let Some(account) = Account::new(false, "6.1") else {
        return;
    };
    // Remove the link to root's module indexes. The test user could not add indexes for other
    // kernels there.
    let account = account.with_own_cache();
    account.succeed("rm -f ~/.cache/softmetal/guests/modules");
    let list = account.succeed("${RUN%% run *} kernels").out;
    assert!(list.contains("latest"), "{list}");
    let words = list.split_whitespace().filter(|word| word.contains('.'));
    for version in words.collect::<std::collections::BTreeSet<_>>() {
        let ended = account.succeed(&format!("${{RUN% *}} {version} --timeout=300 -- uname -r"));
        assert!(ended.out.starts_with(version), "{ended:?}");
    }
}
