//! The script that starts the commands, passes the host's signals on, and reports their end.
//!
//! The supervisor, its helpers and the commands are one process group, so that a single `kill`
//! reaches all of the commands' processes, as Ctrl-C does. The helpers ignore these signals.

use super::overlay::Overlay;
use super::scripts::ROOT;
use super::streams::{
    CLOSE_PIPES, DRAIN_CONSOLE, END, REPORT, REPORT_CAUSES, SET_TIME, SIGNAL_LEFTOVERS, Streams,
    anonymous_pipes,
};

/// The last line of the inittab. It ends a guest whose supervisor was killed.
pub(super) const POWER_OFF: &str = "::wait:/bin/busybox poweroff -f\n";

pub(super) fn script(streams: Streams, sets_time: bool, overlay: Option<&Overlay>) -> String {
    let (pipes, redirections, close) = match streams {
        Streams::Terminal => (String::new(), String::new(), DRAIN_CONSOLE.to_owned()),
        Streams::Apart {
            input,
            joined,
            virtio,
        } => (
            anonymous_pipes(input, joined, virtio),
            format!("<&3 >&4 2>&5 {CLOSE_PIPES} 6>&- 7>&-"),
            format!("exec {CLOSE_PIPES}\n"),
        ),
    };
    [
        "#!/bin/sh\n",
        if sets_time { SET_TIME } else { "" },
        PROTECT_HELPERS,
        SIGNAL_LEFTOVERS,
        &pipes,
        AGENT,
        &RUN.replace("@REDIRECTIONS@", &redirections),
        &AWAIT_FILTERS.replace("@REDIRECTIONS@", &redirections),
        &close,
        REPORT_CAUSES,
        &overlay.map(|_| Overlay::report()).unwrap_or_default(),
        REPORT,
        "kill -PIPE $input $readers 2> /dev/null\n",
        &END.replace("@ROOT@", ROOT),
    ]
    .concat()
}

const PROTECT_HELPERS: &str = "\
trap '' HUP INT QUIT TERM USR1 USR2 ALRM
echo -1000 > /proc/self/oom_score_adj
exec 8> /dev/ttyS3
";
/// Handles the host's requests. A command such as `timeout` leads a process group of its own.
const AGENT: &str = "\
(
    stty -echo
    read -r readers rest < /proc/self/stat
    while read -r request number id; do
        case $request in
            out) kill -PIPE $out ;;
            err) kill -PIPE $err ;;
            signal) : > /run/signalled; read -r id < /run/leader; kill -$number 0 -$id
                kill -CONT 0 -$id ;;
            kill) rm /run/signalled; end_left KILL ;;
        esac
    done
) < /dev/ttyS3 > /dev/ttyS3 2> /dev/null & readers=$!
";
/// The subshell has default signal actions, so no signal after `started` is lost. After a signal,
/// a shell may exit while its children still clean up. Other process groups then get SIGTERM,
/// because they end with the guest.
const RUN: &str = "\
trap : HUP INT QUIT TERM USR1 USR2 ALRM
(
    echo 0 > /proc/self/oom_score_adj
    read -r leader rest < /proc/self/stat
    echo $leader > /run/leader
    echo started >&8
    exec /etc/run @REDIRECTIONS@ 8>&-
)
code=$?
trap '' HUP INT QUIT TERM USR1 USR2 ALRM
[ ! -e /run/signalled ] || (
    read -r leader < /run/leader
    for process in /proc/[1-9]*; do
        read -r stat < $process/stat || continue
        set -- ${stat##*) }
        [ $3 -gt $$ ] && [ $3 != $leader ] && kill ${process#/proc/} && kill -CONT ${process#/proc/}
    done
) 2> /dev/null
while [ -e /run/signalled ] && { end_left 0; [ -n \"$left\" ]; }; do sleep 0.1; done
";
/// A filter, as in `exec > >(tee log)`, outlives the command, and has the last of its output. It is
/// a process whose input is a pipe without writers, other than the command's own input.
const AWAIT_FILTERS: &str = r#"has_filter() {
    for process in /proc/[1-9]*; do
        number=${process#/proc/}
        [ $number -gt $$ ] || continue
        case $number in $out | $err) continue ;; esac
        [ -p $process/fd/0 ] && [ ! $process/fd/0 -ef /proc/$$/fd/3 ] || continue
        ls -ln /proc/[1-9]*/fd | grep ^l.w | grep -qF "> $(readlink $process/fd/0)" || return 0
    done 2> /dev/null
    return 1
}
deadline=
while has_filter; do
    IFS=. read -r now rest < /proc/uptime
    if [ $now -gt ${deadline:=$((now + 10))} ]; then
        name=$(cat $process/comm)
        (echo "softmetal: ending $name, whose output may be unfinished: wait for it" >&2) @REDIRECTIONS@
        break
    fi
    sleep 0.1
done
"#;
