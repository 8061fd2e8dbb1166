//! Connects the standard streams and exit code of a guest's commands to the host.
//!
//! Each stream uses its own serial port, which needs no module, and console output is left to the
//! kernel. The commands see pipes. On the control port, COM4, the guest sends `more` when it is
//! ready for input, and `exit` with the code at the end. Input arrives on the console port in
//! chunks: a line with the length, then that many bytes. An empty chunk means EOF.

use super::archive::{EXECUTABLE, FILE};
use super::scripts::ROOT;

/// Where the streams of the commands go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Streams {
    /// All streams use the console, for interactive use. The exit code is still reported.
    Terminal,
    /// Stdout uses COM2 and stderr COM3, or two additional virtio consoles.
    Apart {
        /// Whether stdin is forwarded; otherwise it is `/dev/null`.
        input: bool,
        /// Whether stderr is merged into stdout, preserving their order.
        joined: bool,
        /// Whether to use virtio consoles, which are faster for bulk output.
        virtio: bool,
    },
}

impl Streams {
    /// The maximum size of an input chunk. Linux buffers this much unread input.
    pub const PIECE: usize = 32 << 10;
    /// The guest's request for the next input chunk.
    pub const MORE: &str = "more";
    /// The guest's notice that terminal input now goes to the commands.
    pub const STARTED: &str = "started";
    /// The prefix of the guest's exit code report.
    pub const EXIT: &str = "exit ";
    /// Reported before the exit code, with the full setup, if SIGILL has killed any process.
    pub const ILLEGAL_INSTRUCTION: &str = "illegal";
    /// Reported before the exit code, with the full setup, if the kernel refused an allocation as
    /// too large.
    pub const REFUSED_ALLOCATION: &str = "refused";
    /// Reported after the exit code if a TCP peer has not accepted the commands' last data.
    pub const UNSENT_DATA: &str = "unsent";
    /// The prefix of a supervisor's first report of the exit code. It ends the other processes of
    /// the commands, and reports [`EXIT`](Self::EXIT), only afterwards.
    pub const REAPED: &str = "reaped ";
    /// A supervisor's notice that it is making progress with the commands' files or connections.
    pub const BUSY: &str = "busy";
    /// A supervisor's notice that a file system hangs, and could not be flushed.
    pub const STALLED: &str = "stalled";
    /// A supervisor's notice that it has sent all output and files, and now powers off.
    pub const FINISHED: &str = "finished";
    /// Sent by the guest's `poweroff`, `halt` and `reboot`. The host should end the commands.
    pub const POWER_OFF: &str = "poweroff";
    /// A supervisor's offer to fetch input from its virtio-fs server. The host may then send the
    /// line [`FETCH`](Self::FETCH) in place of a chunk.
    pub const FETCHING: &str = "fetching";
    /// Says that the virtio-fs server has the next chunk of input.
    pub const FETCH: &str = "fetch";
    /// The line that the host sends on the control port when the reader of stdout has closed it.
    pub const OUTPUT_CLOSED: &str = "out";
    /// Like [`OUTPUT_CLOSED`](Self::OUTPUT_CLOSED), for stderr.
    pub const ERRORS_CLOSED: &str = "err";
    /// The host's request that a guest with virtio-fs write its dirty pages.
    pub const SYNC: &str = "sync";
    /// The answer to [`SYNC`](Self::SYNC).
    pub const SYNCED: &str = "flushed";
    /// The prefix of a host query that asks whether a thread blocked on virtio-fs has a pending
    /// signal. It is followed by the thread ID and the request ID.
    pub const WAITER: &str = "waiter ";
    /// The prefix of the positive answer to [`WAITER`](Self::WAITER), which repeats both IDs.
    pub const SIGNALLED: &str = "signalled ";
    /// The prefix of a host request to open a file, which makes the guest drop the file's stale
    /// pages. It is followed by the share's number (starting at 1) and the file name.
    pub const REFRESH: &str = "refresh ";
    /// Sent by a guest with virtio-fs before its commands. It then waits for a line with the
    /// seconds since 1970 (nanoseconds for a supervisor), or with [`NO_TIME`](Self::NO_TIME).
    pub const TIME_REQUEST: &str = "time-request";
    /// The host's answer that leaves the guest's clock alone.
    pub const NO_TIME: &str = "none";
    /// The guest's notice that it has just set its clock.
    pub const TIME_SET: &str = "time-set";
    /// The prefix of the host's request that a [supervisor](super::RamDisk::with_supervisor) signal
    /// the commands' process group. The number of SIGHUP, SIGINT, SIGQUIT or SIGTERM follows.
    pub const SIGNAL: &str = "signal ";
    /// The host's request that a supervisor kill all processes of the commands.
    pub const KILL: &str = "kill";
    /// The prefix of a report that the commands have changed files in an
    /// [`Overlay`](super::Overlay). A percent-encoded path follows, which is absolute for the
    /// root's overlay, and otherwise the name of an entry. Sent before the exit code.
    pub const DISCARDED: &str = "discarded ";

    pub(super) fn inittab(self) -> String {
        inittab_with_prefix(match self {
            Self::Terminal => "/bin/busybox cttyhack ",
            Self::Apart { .. } => "",
        })
    }

    /// The command that replaces the setup shell with the streams script.
    pub(super) fn exec_command(self) -> &'static str {
        match self {
            Self::Terminal => "exec /bin/busybox cttyhack /etc/streams\n",
            Self::Apart { .. } => "exec /etc/streams\n",
        }
    }

    /// The script that runs `/etc/run`, reports its exit code and powers off. `virtio_fs` has the
    /// quoted mount points of the directories that use this protocol.
    ///
    /// Do not change this script: stored digests and counts depend on every byte of it. Add new
    /// features to the supervisor instead.
    pub(super) fn script(self, is_full: bool, virtio_fs: &[String]) -> String {
        let has_virtio_fs = !virtio_fs.is_empty();
        let agent = VIRTIO_FS_AGENT.replace("@VIRTIO_FS@", VIRTIO_FS_REQUESTS);
        let agent = format!("set -- {}\n{agent}", virtio_fs.join(" "));
        let readers = match has_virtio_fs {
            true => &format!("exec 8> /dev/ttyS3\n{agent}"),
            false => READERS,
        };
        let start = match self {
            Self::Terminal if has_virtio_fs => format!("{agent}{AT_TERMINAL}"),
            // The host handles Ctrl-C until the commands start. If a Ctrl-C arrives while the guest
            // is taking over, the script does not run the commands.
            Self::Terminal => AT_TERMINAL.to_owned(),
            Self::Apart {
                input,
                joined,
                virtio,
            } if is_full => format!(
                "exec 8> /dev/ttyS3\n{}{readers}\
                 /etc/run <&3 >&4 2>&5 {CLOSE_PIPES} 6>&- 7>&- 8>&-\ncode=$?\nexec {CLOSE_PIPES}\n",
                anonymous_pipes(input, joined, virtio)
            ),
            Self::Apart {
                input,
                joined,
                virtio,
            } => {
                let (pump, from) = match input {
                    true => (format!("{INPUT} > /run/in & input=$!\n"), "/run/in"),
                    false => (String::new(), "/dev/null"),
                };
                let (errors, to) = match joined {
                    true => ("", "&1"),
                    false => (ERRORS, " /run/err"),
                };
                let copies = format!("{OUTPUT}{errors}");
                let copies = match virtio {
                    true => copies.replace("ttyS", "hvc"),
                    false => copies,
                };
                format!(
                    "{copies}{readers}{pump}/etc/run < {from} > /run/out 2>{to} 6>&- 7>&- 8>&-\ncode=$?\n"
                )
            }
        };
        let drain = match self {
            Self::Terminal => DRAIN_CONSOLE,
            Self::Apart { .. } => "",
        };
        let end = END.replace("@ROOT@", ROOT);
        let causes = if is_full { REPORT_CAUSES } else { "" };
        let time = if has_virtio_fs { SET_TIME } else { "" };
        format!(
            "#!/bin/sh\n{time}{start}{drain}{causes}{REPORT}{SIGNAL_LEFTOVERS}{END_HELPERS}{end}"
        )
    }
}

/// Opens descriptors 3 to 5 as the streams. With named pipes, opening `/dev/stdin` would block once
/// all input has arrived, and so would `/dev/stdout` once its reader has gone.
fn anonymous_pipes(input: bool, joined: bool, virtio: bool) -> String {
    // Create an anonymous pipe in the shell: busybox implements a here-document as a pipe, and
    // opening its descriptor through `/proc` gives the write end.
    let pipe = |read: u8, write: u8| format!("exec {read}<<E\nE\nexec {write}> /dev/fd/{read}\n");
    let port = if virtio { "/dev/hvc" } else { "/dev/ttyS" };
    let copy = |name: &str, stream: u8| {
        let (pipe, to) = (pipe(9, stream + 3), stream + 5);
        format!(
            "exec {to}> {port}{stream}\n{pipe}\
             (trap '' TERM; exec cat <&9 >&{to} 3<&- 4>&- 5>&-) & {name}=$!\nexec 9<&-\n"
        )
    };
    let pump = match input {
        true => format!("{}{INPUT} >&9 3<&- & input=$!\n", pipe(3, 9)),
        false => "exec 3< /dev/null\n".to_owned(),
    };
    let output = copy("out", 1);
    let errors = match joined {
        true => "exec 5>&4\n".to_owned(),
        false => copy("err", 2),
    };
    format!("{pump}{output}{errors}")
}

const CLOSE_PIPES: &str = "3<&- 4>&- 5>&-";

/// The init files of a guest that receives its commands later, through the input protocol.
pub(super) fn init_files_for_deferred_commands() -> [(&'static str, u32, String); 2] {
    let script = format!(
        "#!/bin/sh\nmodes=$(stty -g < /dev/ttyS0)\n{INPUT} > /run/start\n\
         stty \"$modes\" < /dev/ttyS0\nexec /bin/sh /run/start\n"
    );
    [
        ("etc/inittab", FILE, inittab_with_prefix("")),
        ("etc/streams", EXECUTABLE, script),
    ]
}

fn inittab_with_prefix(terminal: &str) -> String {
    format!("::sysinit:/etc/rc\n::wait:{terminal}/etc/streams\n::shutdown:/bin/busybox sync\n")
}

/// The named pipes for the commands' standard streams.
pub(super) const PIPES: [&str; 3] = ["run/in", "run/out", "run/err"];

// Each port stays open until the end, since the last close waits only 30 s for a slow reader and
// then drops pending output.
const OUTPUT: &str = "\
exec 6> /dev/ttyS1
(trap '' TERM; exec cat < /run/out >&6) & out=$!
";
const ERRORS: &str = "\
exec 7> /dev/ttyS2
(trap '' TERM; exec cat < /run/err >&7) & err=$!
";
/// Kills a stream's `cat` when its host reader closes, so that the commands get a broken pipe as
/// they would on the host.
const READERS: &str = "\
exec 8> /dev/ttyS3
(
    while read -r gone; do
        case $gone in out) kill -PIPE $out ;; err) kill -PIPE $err ;; esac
    done 2> /dev/null
) < /dev/ttyS3 & readers=$!
";
/// The `case` branches that handle the host's virtio-fs requests. The `waiter` branch detects a
/// pending signal by the waiting thread's state, which a signal changes from `S` to `D`.
const VIRTIO_FS_REQUESTS: &str = "            sync) sync; echo flushed ;;
            refresh) eval \"share=\\${$number}\"; true < \"$share/$id\" ;;
            waiter) read -r state < /proc/$number/stat &&
                case ${state##*) } in D*) echo signalled $number $id ;; esac ;;
";
/// Like [`READERS`], but also handles virtio-fs requests. It turns echo off, because echoed digits
/// could become part of the exit code.
const VIRTIO_FS_AGENT: &str = "\
(
    stty -echo
    while read -r request number id; do
        case $request in
            out) kill -PIPE $out ;;
            err) kill -PIPE $err ;;
@VIRTIO_FS@        esac
    done
) < /dev/ttyS3 > /dev/ttyS3 2> /dev/null & readers=$!
";
/// Sets the clock from the host. It runs in a subshell, because a session leader would make the
/// port its controlling terminal.
const SET_TIME: &str = "\
(
    echo time-request && read -r now && [ $now != none ] && exec date -s @$now +time-set
) < /dev/ttyS3 > /dev/ttyS3
";
const INPUT: &str = "\
(
    stty raw -echo
    while echo more > /dev/ttyS3 && read -r size && [ \"$size\" -gt 0 ]; do
        dd bs=\"$size\" count=1 seek=0 iflag=fullblock 2> /dev/null || exit
    done
) < /dev/ttyS0";
const AT_TERMINAL: &str = "\
trap early=130 INT
echo started > /dev/ttyS3
if [ -n \"$early\" ]; then (exit 130); else /etc/run; fi
code=$?
";
/// Drains the console: `stty` waits for pending output. SIGTTOU is ignored because a killed shell
/// may have left one of its jobs in the foreground.
const DRAIN_CONSOLE: &str = "trap '' TTOU\nstty cs8\n";
/// Searches the kernel log for illegal instructions and refused allocations, and reports them. A
/// quiet console does not show those messages.
const REPORT_CAUSES: &str = "\
log=$(dmesg -r)
case $log in *'trap invalid opcode'*) echo illegal > /dev/ttyS3 ;; esac
case $log in *__vm_enough_memory:*) echo refused > /dev/ttyS3 ;; esac
";
const REPORT: &str = "echo \"exit $code\" > /dev/ttyS3\n";
/// Signals all leftover processes of the commands, and sets `left` if there are any.
const SIGNAL_LEFTOVERS: &str = "\
end_left() {
    left=
    for process in /proc/[1-9]*; do
        number=${process#/proc/}
        # What has a lower number was there before the commands.
        [ $number -gt $$ ] || continue
        case $number in $input | $readers | $out | $err) continue ;; esac
        name=
        read -r name < $process/cmdline
        # One that is just being started has no words yet, and kernel threads no program.
        [ -n \"$name\" ] || [ ! -e $process/exe ] || name=starting
        # Input that nobody wants any more ends by itself.
        case $name in '' | ddbs=*count=1seek=0iflag=fullblock) continue ;; esac
        kill -$1 $number && left=1
    done 2> /dev/null
}
";
const END_HELPERS: &str = "[ -z \"$input$readers\" ] || kill $input $readers 2> /dev/null\n";
/// Leftover processes hold the pipes open. They get SIGTERM, then SIGKILL, so that the pipes drain
/// and reach EOF.
const END: &str = "\
for signal in TERM 0 0 0 0 0 0 0 0 0 KILL KILL KILL KILL KILL KILL KILL KILL KILL KILL; do
    end_left $signal
    [ -n \"$left\" ] || break
    sleep 0.1
done
[ ! -d @ROOT@ ] || mount -o remount,ro @ROOT@
# What cannot be ended waits for a device. A copy that reads (system call 0) has written all that was in its pipe.
for copy in ${left:+$out $err}; do
    while read -r call rest < /proc/$copy/syscall && [ \"$call\" != 0 ]; do sleep 0.1; done
done 2> /dev/null
[ -n \"$left\" ] || wait $out $err
[ -z \"$out\" ] || stty cs8 <&6
[ -z \"$err\" ] || stty cs8 <&7
exec poweroff -f
";
