//! `--private`: results, conflicts and endings.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use test_support::require;

use crate::common::account::{Account, for_each_account};

/// `meanwhile BEFORE HOST AFTER` runs the host's commands between two parts of a guest's, and
/// prints the run's exit code.
const MEANWHILE: &str = r#"meanwhile() {
    rm -f ../in ../out; mkfifo ../in ../out
    $RUN --private --grace 0 -- sh -ec "$1; echo; read line; $3" < ../in > ../out &
    exec 3> ../in 4< ../out; read line <&4
    eval "$2"; [ -z "$3" ] || echo >&3
    wait $! && echo 0 || echo $?
}
"#;

/// Applies the same seeded operations to a local directory and to a share, in `rounds` runs.
fn compare_sequences(account: &Account, trees: u32, rounds: u32) {
    require!(program "python3");
    fs::write(
        account.path("../ops.py"),
        include_str!("private/operations.py"),
    )
    .unwrap();
    account.succeed(&format!(
        r#"all=$(seq {trees}); mkdir -p ../local; ops="python3 -IS $HOME/ops.py"
        for top in . ../local; do (cd $top; mkdir $all; $ops 0 80 $all > ../log); done
        for seed in $(seq {rounds}); do
            (cd ../local; $ops $seed 40 $all) > ../expected
            $RUN --private -- $ops $seed 40 $all > ../seen
            diff ../expected ../seen
            $ops 0 0 $all > ../written
            grep -v ^error ../expected | diff - ../written
        done
        test "$(ls -A)" = "$(ls -A ../local)"; rm -r $all"#
    ));
}

/// The default share gives the expected owners, devices and holes.
fn metadata_is_as_in_a_coherent_share(account: &Account) {
    let ended = account.succeed(
        r#"for top in private coherent; do
            mkdir -p $top/closed; echo a > $top/closed/old; chmod 555 $top/closed
            (cd $top; echo a > owned; echo a > same; echo a > moved; echo a > holes)
            truncate -s 1G $top/holes
        done
        job='cd $0; chown 7:8 owned .; echo b > setuid; chown 9 setuid; chmod 4711 setuid
            mknod device c 1 3; ln -s nowhere link; chown -h 5:6 link; : >> same; mv moved renamed
            echo b > closed/old; mkdir -m 2500 new; echo b > new/secret; chmod 0 new/secret
            echo b >> holes; truncate -s 1G sparse; echo b >> sparse
            echo b | tee punched > chowned; chmod 4777 punched chowned; chown : chowned
            setpriv --reuid 7 fallocate -p -l 1 punched'
        before=$(stat -c '%i %z' private/same; stat -c %i private/moved)
        $RUN --private -- sh -ec "$job" private
        test "$before" = "$(stat -c '%i %z' private/same; stat -c %i private/renamed)"
        $RUN -- sh -ec "$job"'
            list() { find . -printf "%p %M %U %G %s %b %l\n" | sort
                stat -c %t:%T device; cat */*; }
            list > ../expected; cd ../private; list | diff ../expected -' coherent
        test ! -u private/setuid; test ! -c private/device
        chmod -R u+rwx .; rm -r ./*"#,
    );
    assert!(!ended.errors.contains("process's chmod"), "{ended:?}");
    assert!(ended.errors.contains("set-user-ID"), "{ended:?}");
}

fn killed_process_group_is_written_back(account: &Account) {
    let ended = account.succeed(
        "setsid -w $RUN --private -- sh -ec 'stat log; echo a > kept; kill -9 0' > log || echo $?
        cat kept; rm kept log",
    );
    assert_eq!(ended.out, "137\na\n", "{ended:?}");
    assert!(
        ended.errors.contains("the host changed \"log\""),
        "{ended:?}"
    );
}

fn conflicts_keep_both_versions(account: &Account) {
    let ended = account.succeed(&format!(
        "{MEANWHILE}mkdir tree linked ../outside
        for name in modified unseen deleted removed tree/old mine yours; do echo old > $name; done
        meanwhile 'for name in modified created deleted linked/new mine; do echo guest > $name; done
                rm -r removed tree' \
            'for name in modified unseen created removed tree/added yours
                do echo host > $name; done
                grep -q old mine; rm -r deleted linked; ln -s ../outside linked' \
            'echo guest > unseen'
        rmdir ../outside; grep -r --exclude changes --exclude .gitignore . | sed s/guest-changes-1.files/kept/ | sort
        grep -q '^remove \"tree/old\"' guest-changes-1/changes; rm -r ./*"
    ));
    let expected = "1 created:host kept/created:guest kept/deleted:guest kept/linked/new:guest \
        kept/mine:guest kept/modified:guest kept/unseen:guest mine:old modified:host removed:host \
        tree/added:host tree/old:old unseen:host yours:host ";
    assert_eq!(ended.out.replace('\n', " "), expected, "{ended:?}");
    for name in "created deleted linked modified removed tree/added unseen".split(' ') {
        assert!(
            ended.errors.contains(&format!("has changed {name:?}")),
            "{ended:?}"
        );
    }
}

fn what_the_guest_misses_or_replaces_is_reported(account: &Account) {
    let ended = account.succeed(&format!(
        "{MEANWHILE}meanwhile 'mkdir -m 755 both; : > both/new' 'mkdir -m 700 both' :
        stat -c %a both; rm -r guest-changes-1
        ln -s both link
        meanwhile 'test ! -e late; : link/*' ': > late; : > both/unlisted; ln -sfn . link' :
        echo old | tee journal > read; exec 5>> journal 6< read
        $RUN --private -- sh -c 'echo guest | tee read > journal' 5>&- 6<&- || echo $?
        echo host >&5; cat journal guest-changes-1/files/journal read
        $RUN --private -- rm log > log || echo $?
        rm -r ./*"
    ));
    assert_eq!(
        ended.out, "1\n700\n0\n1\nold\nhost\nguest\nold\n1\n",
        "{ended:?}"
    );
    for text in [
        "changed \"both\"",
        r#"changed "./both", "late", "link","#,
        "\"journal\" open for writing",
        "\"log\" open for writing",
    ] {
        assert!(ended.errors.contains(text), "{ended:?}");
    }
}

/// Either side exits without closing the database, and so leaves its commit in the log.
fn database_and_its_log_are_one_file(account: &Account) {
    require!(program "sqlite3");
    let ended = account.succeed(&format!(
        r#"{MEANWHILE}closes="sqlite3 db 'insert into t values(1)'"
        leaves="sqlite3 -cmd '.dbconfig no_ckpt_on_close on' db 'insert into t values(2)' > ../log"
        for guest in "$closes" "${{leaves%>*}} > /dev/null"; do
            sqlite3 db 'pragma journal_mode=wal; create table t(a)' > ../log
            [ "$guest" = "$closes" ] && host=$leaves || host=$closes
            meanwhile "$guest" "$host" :
            sqlite3 db 'select * from t'; rm -r ./*
        done"#
    ));
    assert_eq!(ended.out, "1\n2\n1\n1\n", "{ended:?}");
}

/// The second store changes no ctime, and the writer has ended before the write-back.
fn store_through_a_mapping_is_a_conflict(account: &Account) {
    require!(program "python3");
    let ended = account.succeed(&format!(
        r#"{MEANWHILE}echo 1111 > file; mkfifo ../go ../done
        python3 -uc 'import mmap; file = open("file", "r+b"); bytes = mmap.mmap(file.fileno(), 0)
bytes[0] = 65; print(); input(); bytes[1] = 65; bytes.close(); file.close(); print()' \
            < ../go > ../done &
        exec 5> ../go 6< ../done; read line <&6
        meanwhile 'echo guest >> file' 'echo >&5; read line <&6' :
        cat file; rm -r ./* ../go ../done"#
    ));
    assert_eq!(ended.out, "1\nAA11\n", "{ended:?}");
}

/// The host's `git status` has the lock while the guest's looks for it.
fn passing_lock_of_git_is_not_cached(account: &Account) {
    require!(program "git");
    let ended = account.succeed(&format!(
        "{MEANWHILE}git init -q; echo a > file; git add file
        meanwhile : ': > .git/index.lock; echo >&3; read line <&4; rm .git/index.lock' \\
            'git status > /dev/null; echo; read line; git rm -qf file'
        git ls-files; rm -rf .git"
    ));
    assert_eq!(ended.out, "0\n", "{ended:?}");
}

/// With few descriptors, `stat` makes the server close the files that the guest has seen before.
fn replaced_files_stay_usable(account: &Account) {
    require!(program "git");
    let ended = account.succeed(&format!(
        "{MEANWHILE}ulimit -n 256; git init -q; touch $(seq 100) same; git add .; echo old > recent
        meanwhile 'stat .git/index same $(seq 100) recent > /dev/null' \\
            'touch 1; git status > ../log; sed -i s/old/host/ recent; echo new > a; mv a same' \\
            'grep -q old recent; echo new > same; git rm -qf 2'
        git ls-files 2 3; rm -rf .git ./*"
    ));
    assert_eq!(ended.out, "0\n3\n", "{ended:?}");
}

/// Neither run may write to the whole directory of the write-back.
fn interrupted_write_back_is_reported(account: &Account) {
    let ended = account.succeed(
        "mkdir inner; : > .write-back-lock
        (cd inner; $RUN -- true); $RUN --share .:ro --share-protocol 9p -- true
        rm -r inner .write-back-*",
    );
    for path in ["..", "."] {
        let warning = format!("a write-back in {path:?} of a share");
        assert!(ended.errors.contains(&warning), "{ended:?}");
    }
}

fn changes_through_two_names_are_undone(account: &Account) {
    let ended = account.succeed(
        "echo old > file
        $RUN --private --share . --share .:/srv -- sh -c 'echo a >> file; echo bb >> /srv/file' ||
            cat file
        rm -r ./*",
    );
    assert_eq!(ended.out, "old\n", "{ended:?}");
    assert!(ended.errors.contains("each other's changes"), "{ended:?}");
}

fn stalled_reader_does_not_stretch_the_timeout(account: &Account) {
    let ended = account.succeed(
        "mkfifo ../unread; exec 5<> ../unread
        $RUN --private --timeout 15 -- sh -c ': > kept; yes' > ../unread 2>&1 || echo $?
        rm kept ../unread",
    );
    assert_eq!(ended.out, "1\n", "{ended:?}");
}

fn flag_of_a_replaced_file_is_a_warning(account: &Account) {
    require!(program "chattr");
    let ended = account.succeed(
        "echo old > file; chattr +d file; $RUN --private -- sh -c 'echo new > file'; rm file",
    );
    assert!(ended.errors.contains("flags of chattr"), "{ended:?}");
}

fn changes_that_keep_size_and_contents_or_mtime_are_warnings(account: &Account) {
    let ended = account.succeed(&format!(
        "{MEANWHILE}head -c 4M /dev/zero > zeros; echo 1 > input; touch -d @1 input
        meanwhile 'grep -q 1 input; fallocate -d zeros' 'echo 2 > input; touch -d @1 input' :
        rm ./*"
    ));
    assert_eq!(ended.out, "0\n", "{ended:?}");
    for text in [r#"the host's "zeros" lacks"#, r#"changed "input""#] {
        assert!(ended.errors.contains(text), "{ended:?}");
    }
}

fn link_outside_the_share_is_a_warning(account: &Account) {
    let ended = account.succeed(
        "echo old > file; ln file ../linked; $RUN --private -- sh -c 'echo new > file'
        cat file ../linked; rm file ../linked",
    );
    assert_eq!(ended.out, "new\nold\n", "{ended:?}");
    assert!(ended.errors.contains("hard links outside"), "{ended:?}");
}

fn files_of_others(account: &Account) {
    require!("root", rustix::process::geteuid().is_root());
    for (name, mode) in [("closed", 0o644), ("open", 0o666), ("moved", 0o644)] {
        fs::write(account.path(name), "").unwrap();
        fs::set_permissions(account.path(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    fs::create_dir(account.path("fixed")).unwrap();
    let ended = account.succeed(
        r#"mkdir -p tree/inner; echo c > tree/inner/file; echo d > own
        job='echo b >> open; mv moved renamed'
        $RUN --private -- sh -ec "$job; echo a >> closed" || echo $?
        $RUN --private -- sh -ec "$job; mv tree/inner/file tree/inner tree own fixed" || echo $?
        $RUN --private -- sh -ec "$job; chmod 600 closed" || echo $?
        cat closed open moved tree/inner/file own guest-changes-1/files/closed
        $RUN --private -- sh -ec "$job"; cat open"#,
    );
    assert_eq!(ended.out, "1\n1\n1\nc\nd\na\nb\n", "{ended:?}");
    // Whether a user may link another's file depends on `fs.protected_hardlinks`.
    let reowned = match account.path("renamed").metadata().unwrap().uid() {
        0 => r#""open" cannot have"#,
        _ => r#""open", "renamed" cannot have"#,
    };
    for text in [
        "write back \"closed\"",
        reowned,
        r#"has "moved", "open" open for"#,
        "write back \"fixed/",
    ] {
        assert!(ended.errors.contains(text), "{ended:?}");
    }
}

fn mounted_image_is_flushed(account: &Account) {
    require!(program "mke2fs");
    let ended = account.succeed(
        "PATH=$PATH:/usr/sbin; mke2fs -qt ext4 image 8M >&2
        $RUN --private -- sh -ec 'mount image /mnt; echo a > /mnt/new'
        e2fsck -p image >&2; debugfs -R 'cat new' image; rm image",
    );
    assert_eq!(ended.out, "a\n", "{ended:?}");
}

fn each_ending_writes_back_or_fails(account: &Account) {
    let ended = account.succeed(&format!(
        r#"{MEANWHILE}$RUN --private -- sh -c ': > failed; exit 7' || echo $?
        meanwhile 'trap "" TERM; : > killed' 'kill $!' ''
        $RUN --private -- sh -c ': > off; echo o > /proc/sysrq-trigger; sleep 500' || echo $?
        $RUN --private -- sh -c ': > ordered; /sbin/shutdown -h now; : > late' || echo $?
        ls -A; rm ./*"#
    ));
    assert_eq!(
        ended.out, "7\n143\n1\n1\nfailed\nkilled\nordered\n",
        "{ended:?}"
    );
    assert_eq!(
        ended.errors.matches("none was written back").count(),
        1,
        "{ended:?}"
    );
}

/// The guest's clock is a year ahead, and it uses what the write-back cannot store.
fn times_and_dropped_properties(account: &Account) {
    require!(program "chattr");
    let ended = account.succeed(
        "$RUN --private -- sh -ec 'date -s +1year > /dev/null; : > dated; touch -d +1day chosen
            echo a | tee plain fixed > undumped; chattr +i fixed; chattr +d undumped
            fallocate -l 1M reserved'
        sleep 0.02; : > now; find . -newer now -type f; rm ./*",
    );
    assert_eq!(ended.out, "./chosen\n", "{ended:?}");
    let dropped = r#"the host's "fixed", "reserved", "undumped" lacks flags"#;
    assert!(ended.errors.contains(dropped), "{ended:?}");
}

fn git_works_beside_an_editor(account: &Account) {
    require!(program "git");
    let ended = account.succeed(&format!(
        "{MEANWHILE}git init -q; git config user.name a; git config user.email a@example.invalid
        echo old > file; touch -d -1min file; git add file; git commit -qm first
        $RUN -- sh -ec 'git diff-index --quiet HEAD; git status -s'; git diff-index --quiet HEAD
        meanwhile 'echo new > file; git commit -qam second' 'git read-tree HEAD; git status -s' :
        git status -s; git show :file; rm -rf .git file"
    ));
    assert_eq!(ended.out, "0\nnew\n", "{ended:?}");
}

fn check(account: &Account) {
    compare_sequences(account, 4, 1);
    metadata_is_as_in_a_coherent_share(account);
    killed_process_group_is_written_back(account);
    conflicts_keep_both_versions(account);
    what_the_guest_misses_or_replaces_is_reported(account);
    database_and_its_log_are_one_file(account);
    store_through_a_mapping_is_a_conflict(account);
    link_outside_the_share_is_a_warning(account);
    passing_lock_of_git_is_not_cached(account);
    interrupted_write_back_is_reported(account);
    changes_through_two_names_are_undone(account);
    replaced_files_stay_usable(account);
    flag_of_a_replaced_file_is_a_warning(account);
    changes_that_keep_size_and_contents_or_mtime_are_warnings(account);
    mounted_image_is_flushed(account);
    times_and_dropped_properties(account);
    git_works_beside_an_editor(account);
    each_ending_writes_back_or_fails(account);
}

for_each_account!(check, user_on_6_12, false, "6.12", "system test");
for_each_account!(
    files_of_others,
    user_modifies_files_of_root,
    false,
    "6.12",
    "system test"
);
for_each_account!(check, long_root_on_6_1, true, "6.1", "long test");
for_each_account!(check, long_root_on_latest, true, "latest", "long test");
for_each_account!(
    memory_limits,
    memory_limits_on_6_12,
    false,
    "6.12",
    "system test"
);
for_each_account!(
    memory_limits,
    long_memory_limits_on_6_1,
    false,
    "6.1",
    "long test"
);
for_each_account!(many_sequences, long_sequences, false, "6.12", "long test");
for_each_account!(spilling, long_spilling, false, "6.12", "long test");
for_each_account!(rare_endings, long_rare_endings, false, "6.12", "long test");
for_each_account!(mounts, mounts_as_root, true, "6.12", "system test");
for_each_account!(attributes, long_attributes, false, "6.12", "long test");

fn many_sequences(account: &Account) {
    compare_sequences(account, 30, 4);
}

/// The file exceeds the guest's memory, and is written back after a signal.
fn spilling(account: &Account) {
    let ended = account.succeed(&format!(
        r#"{MEANWHILE}seq 1000000 > part; ln part link; RUN="$RUN --memory 256"
        job='for n in $(seq 60); do echo $n; cat part; done'
        meanwhile "echo >> link; $job > large; cmp part link" 'kill $!' ''
        sh -c "$job" | cmp - large"#
    ));
    assert_eq!(ended.out, "143\n", "{ended:?}");
}

/// Programs are killed at a cgroup's limit and at the machine's, and writers of files are not. That
/// holds before the changes exceed the memory, and afterwards.
fn memory_limits(account: &Account) {
    let job = r#"cd /sys/fs/cgroup; echo +memory > cgroup.subtree_control; cd - > /dev/null
        limited() (
            group=$(mktemp -d -p /sys/fs/cgroup); echo 20M > $group/memory.max
            exec sh -c 'echo $$ > $0/cgroup.procs; exec "$@"' $group "$@"
        )
        read_zeros="dd if=/dev/zero status=none"
        leak() { head -c 400M /dev/zero | tail -n 1 > /dev/null; }
        grep -c partition /proc/swaps
        for size in 60 300; do
            limited $read_zeros of=/dev/null bs=60M count=1; echo $?
            leak; echo $?
            limited $read_zeros of=file bs=1M count=$size; echo $?
        done
        limited $read_zeros of=/dev/null bs=60M count=1; echo $?
        leak; echo $?
        $read_zeros of=/dev/null bs=100M count=1; echo $?
        rm file"#;
    fs::write(account.path("../job.sh"), job).unwrap();
    for mode in ["", "--private"] {
        let ended = account.succeed(&format!("$RUN --memory 256 {mode} -- sh < ../job.sh"));
        let expected = "0\n137\n137\n0\n137\n137\n0\n137\n137\n0\n";
        assert_eq!(ended.out, expected, "{mode}: {ended:?}");
    }
    // The job leaves the guest no memory, and forbids further allocations.
    account.succeed(
        "$RUN --memory 256 --private -- sh -c ': > kept; echo 2 > /proc/sys/vm/overcommit_memory
            head -c 200M /dev/zero | tee /tmp/full > /dev/shm/full' || :
        rm kept",
    );
}

fn rare_endings(account: &Account) {
    stalled_reader_does_not_stretch_the_timeout(account);
    let ended = account.succeed(
        r#"$RUN --private -- sh -c ': > panic; echo c > /proc/sysrq-trigger' || echo $?
        $RUN --private --timeout 15 -- sh -c ': > late; sleep 500' || echo $?
        ls -A; cache=$HOME/.cache/softmetal; mkdir -p $cache
        $RUN --private --share $HOME -- touch $cache/new || echo $?
        test ! -e $cache/new"#,
    );
    assert_eq!(ended.out, "1\n1\nlate\n1\n", "{ended:?}");
    for text in [
        "none was written back",
        "timed out",
        "Read-only file system",
    ] {
        assert!(ended.errors.contains(text), "{ended:?}");
    }
}

/// A mount point stays one, a read-only share stays read-only, and a full disk changes nothing.
fn mounts(account: &Account) {
    require!(
        "root",
        account.run("unshare -m mount -t tmpfs small .").code == Some(0)
    );
    let ended = account.succeed(
        r#"mkdir small fixed; unshare -m sh -ec 'mount -t tmpfs -o size=1m small small
        $RUN --private --share . --share fixed:ro -- \
            sh -ec "mountpoint -q small; echo a > small/old; ! touch fixed/new"
        head -c 2M /dev/zero > large
        $RUN --private -- sh -ec "rm small/old; mv large small" || echo $?
        ls -A small; rm large; rmdir fixed'"#,
    );
    assert_eq!(ended.out, "1\nold\n", "{ended:?}");
    assert!(ended.errors.contains("No space left"), "{ended:?}");
}

fn attributes(account: &Account) {
    require!(program "python3");
    require!(
        "landlock",
        vmm_sandbox::Landlock::of_host() >= vmm_sandbox::Landlock::TRUNCATION
    );
    let ended = account.succeed(
        r#"mkdir dir; touch file same; each='from os import *
for path in ".", "dir", "file", "same":'
        python3 -c "$each setxattr(path, 'user.a', b'1'); setxattr(path, 'user.b', b'2')"
        $RUN --private --isolate --share . -- python3 -c "$each removexattr(path, 'user.a'); \
            setxattr(path, 'user.c', b'3' * 999); truncate('file', 1)"
        python3 -c "$each print(sorted((a, len(getxattr(path, a))) for a in listxattr(path)))""#,
    );
    assert_eq!(ended.out, "[('user.b', 1), ('user.c', 999)]\n".repeat(4));
    // Whether the host can store this value depends on its file system.
    account.succeed(
        r#"job='echo a > $0; python3 -c "import os; os.setxattr(\"$0\", \"user.a\", bytes(9000))"'
        : > guest; ln guest link; sh -c "$job" host || expected=$?
        $RUN --private -- sh -c "$job" guest 2> ../errors || code=$?
        test "$code" = "$expected"; cmp host guest; cmp host link
        test -z "$code" || grep -q 'times of "guest"' ../errors"#,
    );
}

#[test]
fn options_that_it_cannot_honour_are_refused() {
    for (options, reason) in [
        ("--icount -- true", "deterministic"),
        ("--save unused -- true", "--save"),
        ("--share-protocol 9p -- true", "9p"),
        ("--setup minimal -- true", "minimal"),
        ("--share .", "without a command"),
        ("--share .:ro --run true", "writable share"),
    ] {
        let arguments: Vec<_> = ["--private"]
            .into_iter()
            .chain(options.split(' '))
            .collect();
        let ended = crate::common::run(&arguments);
        assert_ne!(ended.code, Some(0));
        assert!(
            ended.errors.contains("--private") && ended.errors.contains(reason),
            "{ended:?}"
        );
    }
}
