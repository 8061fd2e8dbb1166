//! How the commands of a guest reach the host: input, output and errors apart, and the exit code.
//!
//! Each way has a serial port of its own, which every kernel drives from the start, and the console
//! stays the kernel's. Programs have pipes, as in a shell's pipeline. The port that reports says
//! `more` when the guest is ready for input, and `exit` with the code at the end. Input comes on
//! the console's port, in pieces: a line with the number of bytes, and as many bytes; one of no
//! bytes is the end.

use super::archive::{EXECUTABLE, FILE};
use super::scripts::ROOT;

/// Where the streams of the commands go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Streams {
    /// All are the console, for who sits at a terminal; the exit code is reported.
    Terminal,
    /// Output comes from COM2, errors from COM3; or from two more virtio consoles.
    Apart {
        /// Whether there is input; else it is at its end.
        input: bool,
        /// Errors go where output goes, in the order in which both are written.
        joined: bool,
        /// There are virtio consoles, where many bytes cost what one does.
        virtio: bool,
    },
}

impl Streams {
    /// Bytes of input that a piece has at most: Linux keeps as much that nobody has read.
    pub const PIECE: usize = 32 << 10;
    /// What the guest says when it is ready for a piece.
    pub const MORE: &str = "more";
    /// What it says when commands at a terminal get what is typed from now on.
    pub const STARTED: &str = "started";
    /// What it says before the exit code.
    pub const EXIT: &str = "exit ";
    /// Reported before the exit code, with the full setup, if SIGILL has killed any process.
    pub const ILLEGAL_INSTRUCTION: &str = "illegal";
    /// Likewise if the kernel has refused an allocation as too large.
    pub const REFUSED_ALLOCATION: &str = "refused";
    /// What the guest is told, as a line on the port that reports, when nobody reads the commands'
    /// output any more.
    pub const OUTPUT_CLOSED: &str = "out";
    /// The same of their errors.
    pub const ERRORS_CLOSED: &str = "err";

    pub(super) fn inittab(self) -> String {
        inittab(match self {
            Self::Terminal => "/bin/busybox cttyhack ",
            Self::Apart { .. } => "",
        })
    }

    /// Has the commands take the place of the shell that prepared them.
    pub(super) fn begin(self) -> &'static str {
        match self {
            Self::Terminal => "exec /bin/busybox cttyhack /etc/streams\n",
            Self::Apart { .. } => "exec /etc/streams\n",
        }
    }

    /// Runs the commands of `/etc/run`, reports, and ends the machine.
    pub(super) fn script(self, is_full: bool) -> String {
        let start = match self {
            // Ctrl-C is for the commands. Before them it is the host's, and one that came in
            // between leaves them out.
            Self::Terminal => AT_TERMINAL.to_owned(),
            Self::Apart {
                input,
                joined,
                virtio,
            } if is_full => with_anonymous_pipes(input, joined, virtio),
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
                    "{copies}{READERS}{pump}/etc/run < {from} > /run/out 2>{to} 6>&- 7>&- 8>&-\ncode=$?\n"
                )
            }
        };
        let drain = match self {
            Self::Terminal => DRAIN_CONSOLE,
            Self::Apart { .. } => "",
        };
        let end = END.replace("@ROOT@", ROOT);
        let causes = if is_full { REPORT_CAUSES } else { "" };
        format!("#!/bin/sh\n{start}{drain}{causes}{REPORT}{END_LEFT}{end}")
    }
}

/// Runs the commands with anonymous pipes. With named ones, opening `/dev/stdin` would block once
/// all input has arrived, and so would `/dev/stdout` once its reader has gone.
fn with_anonymous_pipes(input: bool, joined: bool, virtio: bool) -> String {
    // Busybox makes a pipe for a here-document, and /proc opens its other end.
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
    let close = "3<&- 4>&- 5>&-";
    format!(
        "exec 8> /dev/ttyS3\n{pump}{output}{errors}{READERS}\
         /etc/run <&3 >&4 2>&5 {close} 6>&- 7>&- 8>&-\ncode=$?\nexec {close}\n"
    )
}

/// What init runs in a guest that gets its commands later: they come as input does.
pub(super) fn waiting() -> [(&'static str, u32, String); 2] {
    let script = format!(
        "#!/bin/sh\nmodes=$(stty -g < /dev/ttyS0)\n{INPUT} > /run/start\n\
         stty \"$modes\" < /dev/ttyS0\nexec /bin/sh /run/start\n"
    );
    [
        ("etc/inittab", FILE, inittab("")),
        ("etc/streams", EXECUTABLE, script),
    ]
}

fn inittab(terminal: &str) -> String {
    format!("::sysinit:/etc/rc\n::wait:{terminal}/etc/streams\n::shutdown:/bin/busybox sync\n")
}

/// The pipes that the programs have.
pub(super) const PIPES: [&str; 3] = ["run/in", "run/out", "run/err"];

// Each port stays open to the end: the last close of one waits 30 s for a slow reader, and then
// drops what the port has left.
const OUTPUT: &str = "\
exec 6> /dev/ttyS1
(trap '' TERM; exec cat < /run/out >&6) & out=$!
";
const ERRORS: &str = "\
exec 7> /dev/ttyS2
(trap '' TERM; exec cat < /run/err >&7) & err=$!
";
/// Ends a copy whose reader on the host has gone: the commands then write to a closed pipe, as they
/// would there.
const READERS: &str = "\
exec 8> /dev/ttyS3
(
    while read -r gone; do
        case $gone in out) kill -PIPE $out ;; err) kill -PIPE $err ;; esac
    done 2> /dev/null
) < /dev/ttyS3 & readers=$!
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
/// Setting a mode waits until a port has sent all. A shell that was killed may have left the
/// terminal to a job of its own.
const DRAIN_CONSOLE: &str = "trap '' TTOU\nstty cs8\n";
/// The kernel logs these events below the level that a quiet console shows.
const REPORT_CAUSES: &str = "\
log=$(dmesg -r)
case $log in *'trap invalid opcode'*) echo illegal > /dev/ttyS3 ;; esac
case $log in *__vm_enough_memory:*) echo refused > /dev/ttyS3 ;; esac
";
const REPORT: &str = "echo \"exit $code\" > /dev/ttyS3\n";
/// Sends a signal to all that the commands have left, and notes whether there is something.
const END_LEFT: &str = "\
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
/// What the commands have left holds the pipes open. It is asked to end, and then made to, so that
/// the pipes end behind all that is in them.
const END: &str = "\
[ -z \"$input$readers\" ] || kill $input $readers 2> /dev/null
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
