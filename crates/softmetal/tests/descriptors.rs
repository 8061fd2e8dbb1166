//! A command finds its descriptors and its terminal as it would on the host.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::process::{Child, Command};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::{Winsize, tcgetattr, tcsetwinsize};
use tempfile::TempDir;
use test_support::require;

use crate::common::{SOFTMETAL, run};
use crate::terminal::terminal;

/// Reports the kind of each descriptor, and uses all of them and the terminal.
const PROBE: &str = r#"
for n in 0 1 2; do
    if [ -t $n ]; then kinds="$kinds terminal"
    elif [ -e /proc/self/fd/$n ]; then kinds="$kinds open"
    else kinds="$kinds closed"; fi
done
[ ! -f /dev/stdin ] || kinds="$kinds from a file"
read -r line; codes=$?
echo "output $line"; codes="$codes $?"
echo errors >&2; codes="$codes $?"
echo "$kinds, $codes, $line, $(stty size < /dev/tty)" > /dev/tty
exit 3
"#;

/// A bash script in a session of its own, at a terminal of 40 rows and 132 columns.
struct Screen {
    user: File,
    shell: Child,
    modes: String,
    unread: String,
    _dir: TempDir,
}

impl Screen {
    /// In `script`, `$RUN` runs a command in a guest.
    fn new(script: &str) -> Self {
        let (dir, (user, terminal)) = (tempfile::tempdir().unwrap(), terminal());
        fs::write(dir.path().join("probe"), PROBE).unwrap();
        resize(&user, 40, 132);
        let modes = format!("{:?}", tcgetattr(&user));
        let shell = Command::new("setsid")
            .args([
                "--ctty",
                "--wait",
                "env",
                "--default-signal",
                "bash",
                "-c",
                script,
            ])
            .env(
                "BOOT",
                format!("{SOFTMETAL} run --engine dbt --timeout 300"),
            )
            .env(
                "RUN",
                format!("{SOFTMETAL} run --engine dbt --timeout 300 --"),
            )
            .env("TERM", "vt100")
            .env("HISTFILE", "")
            .current_dir(&dir)
            .stdin(terminal.try_clone().unwrap())
            .stdout(terminal.try_clone().unwrap())
            .stderr(terminal)
            .spawn()
            .unwrap();
        Self {
            user,
            shell,
            modes,
            unread: String::new(),
            _dir: dir,
        }
    }

    /// Returns `false` once every process has closed the terminal.
    #[track_caller]
    fn read(&mut self) -> bool {
        let limit = Timespec {
            tv_sec: 400,
            tv_nsec: 0,
        };
        let ready = poll(&mut [PollFd::new(&self.user, PollFlags::IN)], Some(&limit));
        assert_eq!(ready, Ok(1), "it hangs after {:?}", self.unread);
        let mut bytes = [0; 4096];
        let length = self.user.read(&mut bytes).unwrap_or(0);
        self.unread += &String::from_utf8_lossy(&bytes[..length]);
        length > 0
    }

    /// Waits for `text`, types `keys`, and returns what came before the text.
    #[track_caller]
    fn answer(&mut self, text: &str, keys: &str) -> String {
        loop {
            if let Some((before, after)) = self.unread.clone().split_once(text) {
                after.clone_into(&mut self.unread);
                self.user.write_all(keys.as_bytes()).unwrap();
                return before.to_owned();
            }
            assert!(self.read(), "no {text:?} in {:?}", self.unread);
        }
    }

    #[track_caller]
    fn assert_original_modes(&self) {
        assert_eq!(format!("{:?}", tcgetattr(&self.user)), self.modes);
    }

    /// Returns the remaining output.
    #[track_caller]
    fn finish(mut self) -> String {
        while self.read() {}
        self.shell.wait().unwrap();
        self.assert_original_modes();
        self.unread
    }
}

fn resize(terminal: &File, ws_row: u16, ws_col: u16) {
    tcsetwinsize(
        terminal,
        Winsize {
            ws_row,
            ws_col,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )
    .unwrap();
}

/// Starts a first guest, so that no download is announced on a test's terminal.
fn prepare() -> Option<()> {
    require!(program "apt-get");
    require!(program "setsid");
    assert_eq!(run(&["--", "true"]).code, Some(0));
    Some(())
}

/// Answers each prompt with its keys, and compares the screen with that of the host's own run.
#[track_caller]
fn assert_like_host(script: &str, dialogue: &[(&str, &str)]) {
    let [host, guest] = ["RUN=", ""].map(|setting| {
        let mut screen = Screen::new(&format!("{setting}\n{script}"));
        let parts: Vec<_> = dialogue
            .iter()
            .map(|(prompt, keys)| screen.answer(prompt, keys))
            .collect();
        // Linux echoes Ctrl-C after it has sent the signal, so the echo has no fixed place.
        (parts, screen.finish().replace("^C", ""))
    });
    assert_eq!(guest, host, "{script}");
}

/// Each number selects a terminal, a pipe, a file or a closed descriptor.
fn compare_combination(kinds @ [input, output, errors]: [usize; 3]) {
    let input = ["", "< <(echo piped)", "< input", "<&-"][input];
    let output = ["", ">&7", "> output", ">&-"][output];
    let errors = ["", "2>&8", "2> errors", "2>&-"][errors];
    // The first `read` makes the terminal echo the probe's line before any output.
    let script = format!(
        "echo stored > input; read -p ready
        {{ {{ $RUN sh probe {input} {output} {errors} 7>&- 8>&-; echo $? > code; }} 7>&1 >/dev/tty |
            cat > output-pipe; }} 8>&1 | cat > errors-pipe
        grep '' code output* errors*"
    );
    assert_like_host(
        &script,
        &[("ready", if kinds[0] == 0 { "\rtyped\r" } else { "\r" })],
    );
}

#[test]
#[ignore = "system test"]
fn each_descriptor_kind_is_as_on_the_host() {
    let Some(()) = prepare() else { return };
    for kind in 0..4 {
        compare_combination([kind, (kind + 1) % 4, (kind + 2) % 4]);
    }
    // Only a run whose input and output are both the terminal takes all keys.
    compare_combination([0, 0, 0]);
}

#[test]
#[ignore = "long test"]
fn long_all_descriptor_kinds_are_as_on_the_host() {
    let Some(()) = prepare() else { return };
    (0..64).for_each(|n| compare_combination([n / 16, n / 4 % 4, n % 4]));
}

#[test]
#[ignore = "system test"]
fn keys_act_as_on_the_host() {
    let Some(()) = prepare() else { return };
    for filter in ["", "| cat"] {
        let script = format!("$RUN sh -c 'echo ready; wc -c' {filter}");
        assert_like_host(&script, &[("ready\r\n", "ab\x7fc\r"), ("\n", "\x04")]);
    }
    let password = "exec <> /dev/tty; stty -echo; echo word: >&0; read w; stty echo; echo got $w";
    assert_like_host(
        &format!("$RUN sh -c '{password}' < /dev/null 2>&1 | cat"),
        &[("word:\r\n", "secret\r")],
    );
    let raw = r#"m=$(stty -g); stty raw -echo; printf "a\nb\r\nready\r"; k=$(head -c 3); stty $m; echo "$k" | od -c"#;
    assert_like_host(&format!("$RUN sh -c '{raw}'"), &[("ready\r", "\x03\r\x1a")]);
    assert_like_host(
        "$RUN bash -c 'echo ready; read -t 200 a; echo got $a' | cat",
        &[("ready\r\n", "polled\r")],
    );
    // Ctrl-C ends the calling script too, unless the command handles it.
    for trap in ["", "trap \"exit 5\" INT;"] {
        let script =
            format!("$RUN sh -c '{trap} echo ready; while :; do :; done'; echo continues with $?");
        assert_like_host(&script, &[("ready\r\n", "\x03")]);
    }
}

#[test]
#[ignore = "system test"]
fn shell_has_job_control_and_follows_the_window() {
    let Some(()) = prepare() else { return };
    let mut screen = Screen::new("$RUN env PS1=prompt: bash --norc; echo code $?");
    screen.answer(
        "prompt:",
        "sh -c 'trap \"stty size\" WINCH CONT; stty size; while :; do :; done'\r",
    );
    screen.answer("40 132", "");
    resize(&screen.user, 50, 100);
    screen.answer("50 100", "\x1a");
    screen.answer("Stopped", "fg\r");
    screen.answer("50 100", "\x03");
    screen.answer("prompt:", "\x04");
    assert!(screen.finish().ends_with("code 130\r\n"));
}

#[test]
#[ignore = "system test"]
fn other_users_of_the_terminal_are_undisturbed() {
    let Some(()) = prepare() else { return };
    let waits = "sh -c 'echo up; until [ -e done ]; do sleep 0.1; done'";
    // A pager, and the shell of a background job, get their keys and keep their modes.
    let pager =
        "{ read; stty -g < /dev/tty; read -sn 1 -p more key < /dev/tty; echo $key; : > done; }";
    assert_like_host(&format!("$RUN {waits} | {pager}"), &[("more", "q")]);
    let job = format!(
        "set -m; $RUN {waits} & set +m; read key; stty -g; : > done; wait $!; echo $key $?"
    );
    assert_like_host(&job, &[("up\r\n", "q\r")]);
    // The run that has changed the modes ends before the one that has found them changed.
    let parallel = "$RUN sh -c ': > one; until [ -e two ]; do sleep 0.1; done' <&0 &
        until [ -e one ]; do sleep 0.1; done; first=$!; echo host
        $RUN sh -c 'stty -a | grep -o .icanon; : > two; until [ -e done ]; do sleep 0.1; done' <&0 &
        wait $first; : > done; wait";
    assert_like_host(parallel, &[]);
}

#[test]
#[ignore = "system test"]
fn session_and_group_may_be_outside_the_pid_namespace() {
    let Some(()) = prepare() else { return };
    require!(program "unshare");
    let probe = Command::new("unshare").args(["-pf", "true"]).status();
    require!("root", probe.unwrap().success());
    assert_like_host(
        "unshare -pf --mount-proc $RUN sh -c 'echo ready; read a; echo got $a'; echo $?",
        &[("ready\r\n", "typed\r")],
    );
}

#[test]
#[ignore = "system test"]
fn suspended_run_gives_the_terminal_back() {
    let Some(()) = prepare() else { return };
    // Unlike bash, dash does not restore the modes itself.
    let mut screen =
        Screen::new(r#"sh -mc '$RUN sh -c "echo ready; head -n 1"; echo paused; read a; fg'"#);
    screen.answer("ready", "\x1a");
    screen.answer("paused", "");
    screen.assert_original_modes();
    screen.answer("\n", "\rresumed\r");
    assert_eq!(screen.finish().matches("resumed").count(), 2);
}

#[test]
#[ignore = "system test"]
fn plain_shell_ends_the_run_with_its_code() {
    let Some(()) = prepare() else { return };
    let mut screen = Screen::new("$BOOT; echo run: $?");
    screen.answer("softmetal: user space is up", "");
    let greeting = screen.answer(":/# ", "stty size; (exit 7)\r");
    assert!(greeting.contains("Ctrl-D") && greeting.contains("-- bash"));
    assert!(!greeting.contains("\x1b[2K"), "the spinner erases a line");
    screen.answer("40 132", "");
    screen.answer(":/# ", "\x04");
    assert!(screen.finish().ends_with("run: 7\r\n"));
}

#[test]
#[ignore = "long test"]
fn long_terminal_survives_snapshot_and_replay() {
    let Some(()) = prepare() else { return };
    let mut screen = Screen::new(
        "$BOOT --save vm --expect waiting --run 'echo waiting; read a; echo got $a; exit 4'
        echo piped | $BOOT --restore vm; echo code $?
        $BOOT --restore vm --record run; ${BOOT%% *} run --replay run; echo code $?",
    );
    screen.answer("got piped", "");
    screen.answer("code 4", "typed\r");
    let rest = screen.finish();
    assert!(
        rest.matches("got typed").count() == 2 && rest.ends_with("code 0\r\n"),
        "{rest}"
    );
}

#[test]
#[ignore = "system test"]
fn unread_input_stays_for_the_next_command() {
    let Some(()) = prepare() else { return };
    let readers = "{ $RUN true; $RUN sh -c 'read a; echo $a; head -c 40000 | cksum'; cksum; }";
    // `head` seeks back in a shared file. The deleted file is in no share.
    let script = format!(
        "seq 20000 > list; cat list | {readers}
        {{ read; $RUN head -n 2; cksum; }} < list
        {{ $RUN head -n 1; cksum; }} < /etc/os-release
        {{ ${{RUN:+${{RUN% --}} --user nobody --}} head -n 1; cksum; }} < list; stat -c %a list
        copy=$(mktemp -p /tmp); cp list $copy; {{ $RUN head -n 1; cksum; }} < $copy; rm $copy
        {{ rm list; {readers}; }} < list"
    );
    assert_like_host(&script, &[]);
}

#[test]
#[ignore = "system test"]
fn descriptor_above_2_gets_a_hint() {
    let Some(()) = prepare() else { return };
    for (script, number) in [
        ("$RUN cat <(echo text)", "63"),
        ("$RUN sh -c 'echo >&5' 5> file", "5"),
    ] {
        let text = Screen::new(script).finish();
        let hint = text.split_once("only descriptors 0 to 2, not");
        assert!(
            hint.is_some_and(|(_, rest)| rest.contains(number)),
            "{text}"
        );
    }
}
