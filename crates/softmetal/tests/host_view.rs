//! What an ordinary guest sees of the host's files outside its shares, and what it may do to them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use linux_guests::{Flavour, debian};
use test_support::require;

use crate::common::account::{Account, for_each_account};
use crate::common::{RunOutput, run};

const SETUP: &str = r#"
mkdir /mnt/probe /etc/probe /var/lib/probe /root/probe
groupadd probe; useradd -m -g probe probe
passwd -d probe > /dev/null
su probe -c 'id -un; sudo -n true 2> /dev/null || echo refused'
sudo -u probe id -gn
stat -c %a /dev/fuse
grep ^CONFIG_MODULES= /boot/config-$(uname -r)
modinfo -F name dummy
modprobe -a rtnl-link-bridge 8250; ls -d /sys/module/llc
cd $(mktemp -d); mkdir u w m; mount -t overlay -o lowerdir=/etc,upperdir=u,workdir=w none m
"#;
const SETUP_OUTPUT: &str = "probe\nrefused\nprobe\n666\nCONFIG_MODULES=y\ndummy\n/sys/module/llc\n";

/// Fills the host's temporary directories `$1` to `$3`, and uses them in a guest.
const NAMED: &str = r#"
mkdir $1/bin $1/share $2/out ~/work
echo 'cat ${0%/*}/../share/version' > $1/bin/gzip; chmod +x $1/bin/gzip
echo new > $1/share/version
for name in word linked private; do echo $name > $2/$name; done
echo memory > $3/file; ln -s $2/linked link; : > result; : > ~/work/output; mkfifo fifo
echo "cat $2/private /proc/1/root/host-files$2/private 2> /dev/null; ls $2" > script
export TMPDIR=/tmp PATH=$1/bin:$PATH GCOV_PREFIX=$2/out GITHUB_OUTPUT=~/work/output
$RUN --timeout=300 -- sh -ec "gzip; cat $2/word link $3/file; sh script; rm $2/word; : fifo
    : > \$GCOV_PREFIX/t.gcda; echo >> \$GITHUB_OUTPUT; mv result /dev/shm/"
cat $2/word ~/work/output; ls $2/out
"#;

/// Locks and replaces a file outside the shares while the guest uses it.
const CONCURRENT: &str = r#"
echo 0 > ~/file; : > ~/held; : > ~/free; exec 8< ~/held; flock 8
$RUN --timeout=300 -- sh -ec 'flock -n ~/held true || echo guest is excluded
    cp ~/file copy; exec 9< ~/free; flock 9; flock ~ true
    while read x < ~/file; [ $x != 3 ]; do : > seen$x; done' &
for x in 0 1 2; do
    until [ -e seen$x ]; do kill -0 $!; sleep 0.1; done
    [ $x != 1 ] || flock -n ~/free true || : > excluded
    echo $((x + 1)) > ~/new; mv ~/new ~/file
done
wait $!; cat excluded copy
"#;

#[track_caller]
fn assert_notes(ended: &RunOutput, notes: &[&str]) {
    for note in notes {
        assert!(ended.errors.contains(note), "no {note:?} in {ended:?}");
    }
}

fn root_does_its_usual_setup(account: &Account) {
    require!(program "sudo");
    require!("kmod", fs::exists("/sbin/modinfo").unwrap());
    fs::write(account.path("setup"), SETUP).unwrap();
    let ended = account.succeed("$RUN --timeout=300 -- sh -e setup; ! id probe");
    assert_eq!(ended.out, SETUP_OUTPUT, "{ended:?}");
    assert_notes(&ended, &["/mnt/probe,", "/home/probe,", "/tmp/tmp."]);
    let ended = account.succeed("$RUN --timeout=300 --user nobody -- sudo -n id -u");
    assert_eq!((&*ended.out, &*ended.errors), ("0\n", ""));
}

fn named_paths_are_the_hosts(account: &Account) {
    let dirs = ["/tmp", "/var/tmp", "/dev/shm"].map(|dir| tempfile::tempdir_in(dir).unwrap());
    let mut shell = account.shell(NAMED);
    shell.arg("sh");
    for dir in &dirs {
        fs::set_permissions(dir, Permissions::from_mode(0o777)).unwrap();
        shell.arg(dir.path());
    }
    let ended = RunOutput::from(shell.output().unwrap());
    let expected = "new\nword\nlinked\nmemory\nlinked\nout\nword\nword\n";
    assert_eq!((ended.code, &*ended.out), (Some(0), expected), "{ended:?}");
    let discarded = ["/out/t.gcda", "/word", "~/work/output", "/dev/shm/result"];
    assert_notes(&ended, &discarded);
    assert_notes(
        &ended,
        &["/private\", which is withheld", "/fifo\" does not connect"],
    );
}

fn only_the_commands_changes_are_reported(account: &Account) {
    let ended = account.succeed(
        ": > result; export TMPDIR=/tmp/a/b XDG_RUNTIME_DIR=/run/user/7
        $RUN --timeout=300 --share . --share .:/new/place -- sh -c 'rm $(mktemp); mv result /tmp/
            echo > /dev/sdz'",
    );
    assert_notes(&ended, &["changes to /dev/sdz, /tmp/result were discarded"]);
    assert_eq!(ended.errors.lines().count(), 1, "{ended:?}");
}

fn locks_and_changes_pass_the_overlay(account: &Account) {
    let ended = account.succeed(CONCURRENT);
    assert_eq!(ended.out, "guest is excluded\n0\n", "{ended:?}");
    assert_notes(&ended, &["only flock of a file excludes the host"]);
    assert!(!ended.errors.contains("tale"), "{ended:?}");
}

#[test]
#[ignore = "system test"]
fn kernel_without_overlayfs_has_a_read_only_root() {
    let Some(account) = Account::new(true, "6.1") else {
        return;
    };
    let files = debian::obtain_version("6.1", Flavour::Full, None).unwrap();
    let mut shell = account.shell(
        r#"cd "${0%/boot/*}"
        cp -r --parents boot lib/modules/*/modules.builtin lib/modules/*/kernel/fs/fuse \
            lib/modules/*/kernel/drivers/virtio ~
        cd ~/project; file=$(mktemp); trap 'rm $file' EXIT; echo named > $file
        ${RUN% *} ~/boot/vmlinuz* --timeout=300 --cold -- sh -c "touch /etc/probe /tmp/report
            getent hosts softmetal > /dev/null && cat $file""#,
    );
    let ended = RunOutput::from(shell.arg(files.kernel).output().unwrap());
    assert_eq!(ended.out, "named\n", "{ended:?}");
    assert_notes(&ended, &["Read-only file system", "to /tmp/report were"]);
}

#[test]
#[ignore = "system test"]
fn temporary_files_that_are_not_named_get_a_warning() {
    let Some(account) = Account::new(true, "6.12") else {
        return;
    };
    let ended = account.succeed(
        r#"export TMPDIR=$(mktemp -d); trap 'rm -r $TMPDIR' EXIT; ln -s $(mktemp -d) build
        $RUN --timeout=300 -- sh -c 'cd $TMPDIR; ls; mkdir u w m
            ! mount -t overlay -o lowerdir=/etc,upperdir=u,workdir=w none m'"#,
    );
    assert_eq!(ended.out, "");
    assert_notes(
        &ended,
        &[
            "/build\" leads to a temporary",
            "which is withheld",
            "mount a tmpfs",
        ],
    );
}

#[test]
fn program_that_the_guest_would_not_find_is_refused() {
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    fs::write(dir.path().join("gzip"), "").unwrap();
    let path = format!("--env=PATH={}:/usr/bin", dir.path().display());
    for option in ["--icount", "--setup=minimal"] {
        let ended = run(&[option, &path, "--", "gzip"]);
        assert_eq!(ended.code, Some(2), "{ended:?}");
        assert_notes(&ended, &["PATH leads to"]);
    }
}

fn check_view(account: &Account) {
    locks_and_changes_pass_the_overlay(account);
    named_paths_are_the_hosts(account);
    only_the_commands_changes_are_reported(account);
    root_does_its_usual_setup(account);
}

for_each_account!(check_view);
