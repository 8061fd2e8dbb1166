//! The guest command, and the conditions that end a run.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use linux_guests::initramfs::{Caller, Program};

use super::StreamsArg;
use super::setup::SetupArg;
use super::values::parse_duration;

#[derive(Clone, Debug, Args)]
pub(crate) struct ProgramArgs {
    /// Run shell commands in the guest.
    ///
    /// They replace the interactive shell. The guest then powers off, and their exit code becomes
    /// this program's.
    #[arg(long, value_name = "COMMANDS")]
    pub(crate) run: Option<String>,
    /// Run as this user instead of root.
    ///
    /// The user is a name that the guest knows, or `UID[:GID]`.
    #[arg(long, value_name = "USER")]
    pub(crate) user: Option<String>,
    /// Set an environment variable; repeatable.
    ///
    /// NAME alone passes the current value. A program that is counted or isolated inherits no
    /// others.
    #[arg(long, value_name = "NAME[=VALUE]", requires = "command")]
    pub(crate) env: Vec<String>,
    /// Withhold your files, variables and local servers.
    ///
    /// The guest gets only system directories, --share and --env. The run fails if the host cannot
    /// confine the VMM.
    #[arg(long, conflicts_with_all = ["net_tap", "write_initrd"])]
    pub(crate) isolate: bool,
    /// Do not confine the VMM with Landlock and seccomp, as a profiler or preloaded library may
    /// need.
    #[arg(long, conflicts_with = "isolate")]
    pub(crate) no_sandbox: bool,
    /// How the guest is set up: by default full, but minimal for counts, races, --icount and
    /// --write-initrd.
    #[arg(long, value_enum)]
    pub(crate) setup: Option<SetupArg>,
    /// Boot the kernel; use no cached snapshot.
    ///
    /// By default, an emulated guest runs a host program from a snapshot of its boot. The first run
    /// with each kernel and set of options creates that snapshot.
    #[arg(long, conflicts_with = "warm")]
    pub(crate) cold: bool,
    /// Use a cached snapshot even where the default is to boot, as with --run or --icount. This
    /// selects the emulator, unless --engine kvm is given.
    #[arg(long, conflicts_with_all = ["disk", "root", "initrd", "firmware", "save", "restore", "record", "replay", "check", "gdb", "net_tap", "write_initrd", "module"])]
    pub(crate) warm: bool,
    /// Stop when the guest prints this text, with exit code 0. The exit code is 1 if the guest ends
    /// without printing it.
    #[arg(long, value_name = "TEXT")]
    pub(crate) expect: Option<String>,
    /// Fail after this time, such as 90 or 5m.
    ///
    /// The default unit is seconds. The exit code is 1, or that of --timeout-code.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) timeout: Option<u64>,
    /// The exit code after --timeout, to distinguish it from commands that fail with 1.
    #[arg(long, value_name = "CODE", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    pub(crate) timeout_code: u8,
    /// The time that the command has to clean up after a signal or --timeout, before it is killed.
    #[arg(long, value_name = "TIME", default_value = "5", value_parser = parse_duration, conflicts_with = "icount")]
    pub(crate) grace: u64,
    /// Fail if the kernel reports a warning.
    ///
    /// This includes hung tasks, lockups, and the reports of lockdep and the sanitizers. They are
    /// always printed, but by default only an oops fails the run.
    #[arg(long, conflicts_with_all = ["restore", "replay", "write_initrd"])]
    pub(crate) fail_on_warning: bool,
    /// Do not fail because of a kernel oops, as a test that provokes one needs.
    #[arg(long, conflicts_with_all = ["replay", "write_initrd"])]
    pub(crate) allow_oops: bool,
    /// Write the kernel's whole log to this file, from the boot on.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["restore", "replay", "write_initrd"])]
    pub(crate) kernel_log: Option<PathBuf>,
    /// Show the description of the guest, and the kernel's own messages.
    #[arg(long)]
    pub(crate) verbose: bool,
    /// Print a table at the end: times, instructions, exits to devices by cause, and the cost of
    /// the NIC.
    #[arg(long)]
    pub(crate) counters: bool,
    /// A host program and its arguments.
    ///
    /// It runs in the guest with the current directory, environment and standard streams, as root.
    /// It can write to its project and to the directories of cargo and go. Changes elsewhere
    /// are discarded, unless you add --share.
    #[arg(last = true, value_name = "PROGRAM", conflicts_with_all = ["run", "firmware", "restore", "replay", "write_initrd", "initrd"])]
    pub(crate) command: Vec<OsString>,
    /// How the command's streams are connected, if the VM has ports for them.
    #[arg(long, hide = true, value_enum)]
    pub(crate) streams: Option<StreamsArg>,
    /// Makes this process a subprocess that only creates the warm snapshot, and writes it to this
    /// file.
    #[arg(long, hide = true)]
    pub(crate) warm_into: Option<PathBuf>,
    /// The guest passes signals on to its command.
    #[arg(long, hide = true)]
    pub(crate) supervisor: bool,
    /// The exit code that the command had reported before the snapshot.
    #[arg(long, hide = true)]
    pub(crate) reported_code: Option<u8>,
    /// The process attributes that the program inherits.
    #[arg(skip)]
    pub(crate) caller: Option<Caller>,
    /// The program that the script in `run` executes. Where possible, the guest starts it directly
    /// instead of through a shell.
    #[arg(skip)]
    pub(crate) direct_program: Option<Program>,
    /// Only the output of the commands is shown.
    #[arg(skip)]
    pub(crate) quiet: bool,
    /// The guest boots without a command, and waits for one.
    #[arg(skip)]
    pub(crate) awaits_commands: bool,
    /// The start plan or shell script that tells a warm guest which command to run.
    #[arg(skip)]
    pub(crate) start: Option<Vec<u8>>,
}
