//! Configures the guest in which a program is counted. The guest does not depend on earlier runs,
//! the terminal or this process's environment.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, bail};
use linux_guests::debian;
use linux_guests::initramfs::quoted;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::cargo;
use super::counter::END_PROCESS;
use super::listing::Listing;
use super::results::Setting;
use super::warm_up::{self, FirstCalls};
use crate::config::{Config, ConsoleArg, EngineArg, StreamsArg, hidden_program_dir, path_as_utf8};
use crate::description::ChosenKernel;

/// One run of the program. Criterion's benchmarks need up to three.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Pass {
    Only,
    /// Runs the program with `--list` to find its benchmarks.
    List(Listing),
    /// Counts the first iteration of each benchmark.
    Test(Listing),
    /// Counts the second and third iterations of each benchmark. Holds the benchmarks that are
    /// still to run.
    Warm(FirstCalls),
}

/// The program that is counted.
#[derive(Debug)]
pub(super) struct Program {
    /// The absolute path with which the guest starts the program.
    pub(super) path: String,
    /// The program's name in the results.
    pub(super) name: String,
    pub(super) is_criterion: bool,
    /// The program is one of several that cargo runs.
    pub(super) is_run_by_cargo: bool,
    /// The program is a Rust test harness that is run by cargo.
    pub(super) is_test_harness: bool,
    /// Whether a [`Pass::Warm`] run is needed after the [`Pass::Test`] run.
    pub(super) needs_warm_run: bool,
    pub(super) pass: Pass,
    arguments: Vec<String>,
    dir: PathBuf,
}

impl Program {
    /// Describes the program to count. If `pass` is `None`, the first pass is selected.
    pub(super) fn from_config(config: &Config, pass: Option<Pass>) -> Result<Self> {
        let mut arguments = command_arguments(config)?;
        let dir = match &config.count.count_in {
            Some(dir) => dir.clone(),
            None => env::current_dir().context("cannot read the current directory")?,
        };
        let path = find_program(&arguments.remove(0), &dir)?;
        let is_run_by_cargo = config.count.count_into.is_some();
        let name = path_as_utf8(Path::new(path.file_name().unwrap_or_default()))?;
        let name = match is_run_by_cargo {
            true => cargo::target_name(name),
            false => name.to_owned(),
        };
        let has = |option: &str| arguments.iter().any(|word| word == option);
        let contains = |text: &[u8]| {
            fs::read(&path).is_ok_and(|bytes| memchr::memmem::find(&bytes, text).is_some())
        };
        let is_criterion = has("--bench") && contains(b"CRITERION_HOME");
        let needs_warm_run = !has("--test");
        let tests = is_criterion && !has("--list") && (!config.count.sample || has("--test"));
        let pass = pass.unwrap_or_else(|| match tests {
            true => Pass::List(Listing::default()),
            false => Pass::Only,
        });
        match pass {
            Pass::List(_) => {
                arguments.retain(|word| word != "--test");
                arguments.insert(0, "--list".to_owned());
            }
            Pass::Test(_) if needs_warm_run => arguments.insert(0, "--test".to_owned()),
            Pass::Warm(_) => arguments.insert(0, warm_up::ARGUMENT.to_owned()),
            Pass::Only | Pass::Test(_) => {}
        }
        Ok(Self {
            is_test_harness: is_run_by_cargo && !is_criterion && contains(b"RUST_TEST_THREADS"),
            needs_warm_run,
            pass,
            name,
            path: path_as_utf8(&path)?.to_owned(),
            is_criterion,
            is_run_by_cargo,
            arguments,
            dir,
        })
    }
}

/// The command after `--`.
pub(super) fn command_arguments(config: &Config) -> Result<Vec<String>> {
    let words = config.program.command.iter();
    words
        .map(|word| Ok(path_as_utf8(Path::new(word))?.to_owned()))
        .collect()
}

/// Looks for a program as a shell does.
fn find_program(name: &str, dir: &Path) -> Result<PathBuf> {
    let places = match name.contains('/') {
        true => vec![PathBuf::new()],
        false => env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect(),
    };
    let is_program = |path: &PathBuf| {
        let file = path.metadata();
        file.is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let mut paths = places.iter().map(|place| dir.join(place).join(name));
    let Some(path) = paths.find(is_program) else {
        bail!("{name} is not an executable file: check its name, or build it first");
    };
    if path.to_string_lossy().contains('=') {
        bail!(
            "{} has = in its path: rename it to count it",
            path.display()
        );
    }
    Ok(path.components().collect())
}

/// Returns the VM's configuration, the conditions that the counts depend on, and the script that
/// prepares the guest before it mounts shared directories.
pub(super) fn configure(config: &Config, program: &Program) -> Result<(Config, Setting, String)> {
    let mut config = config.clone();
    let here = env::current_dir().context("cannot read the current directory")?;
    let mut preparation = PREPARATION.to_owned();
    // Sort the directories, so that a parent is mounted first and does not hide a nested mount.
    let mut dirs = vec![here.clone(), program.dir.clone()];
    dirs.extend(hidden_program_dir(&here, Path::new(&program.path)));
    dirs.sort();
    dirs.dedup_by(|inner, outer| inner.starts_with(outer));
    for dir in dirs.iter().filter(|dir| dir.parent().is_some()) {
        preparation += &format!("overlay {}\n", quoted(path_as_utf8(dir)?));
    }
    config.storage.lower_dirs = dirs;
    if config.storage.share.is_empty() {
        // Add a read-only share, because the host's root is mounted only if there is at least one
        // shared directory.
        let share = format!("{}:/run/count/folder:ro", path_as_utf8(&here)?);
        config.storage.share.push(share.into());
    }
    config.storage.host_tools = true;
    config.processor.icount = true;
    if config.processor.engine == EngineArg::Kvm {
        bail!("KVM counts no instructions: leave --engine kvm out");
    }
    if config.payload.custom_kernel().is_none() {
        config.devices.console = ConsoleArg::Virtio;
    }
    config.program.quiet = !config.program.verbose;
    config.program.streams = Some(StreamsArg::Apart);
    let environment = program_environment(&config)?;
    config.program.run = Some(program_script(program, &environment)?);
    let files = ChosenKernel::obtain(&config)?.files;
    if files.modules(&["overlay"]).is_ok() {
        config.payload.load.push("overlay".to_owned());
    }
    let variables = environment.iter();
    let variables = variables.map(|(name, value)| format!("{name}={value}"));
    let machine = format!(
        "softmetal {} {}",
        env!("CARGO_PKG_VERSION"),
        describe_machine(&config)
    );
    let setting = [
        ("command", command_arguments(&config)?.join(" ")),
        ("environment", variables.collect::<Vec<_>>().join(" ")),
        ("folder", path_as_utf8(&here)?.to_owned()),
        ("kernel", describe_kernel(&config, &files)?),
        ("machine", machine),
    ];
    let setting = setting.map(|(name, value)| (name.to_owned(), value));
    Ok((config, setting.into(), preparation))
}

/// Formats the VM's hardware options, omitting those that are the same for every `count` run.
fn describe_machine(config: &Config) -> String {
    let is_implied = |option: &String| {
        let implied = ["--icount", "--streams", "--late-interrupts", "--console"];
        implied.iter().any(|name| option.starts_with(name))
    };
    let mut options = config.hardware_options();
    options.retain(|option| !is_implied(option));
    options.join(" ")
}

fn describe_kernel(config: &Config, files: &debian::Files) -> Result<String> {
    let image = fs::read(&files.kernel).with_context(|| files.kernel.display().to_string())?;
    let digest = Sha256::digest(image);
    let digest = digest.iter().take(4).map(|byte| format!("{byte:02x}"));
    let name = files.kernel.file_name().unwrap_or_default();
    let given = config.payload.cmdline.iter().chain(&config.payload.append);
    let given: String = given.map(|text| format!(" {text}")).collect();
    let digest: String = digest.collect();
    Ok(format!("{} (SHA-256 {digest}){given}", name.display()))
}

fn program_environment(config: &Config) -> Result<BTreeMap<String, String>> {
    let fixed = ENVIRONMENT.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut variables = BTreeMap::from(fixed);
    variables.extend(config.env_option_variables()?);
    Ok(variables)
}

/// The shell commands that run the program. Output goes to files, because a forwarding process
/// would be counted. The program's code is read in advance, so that loading it is not counted, and
/// it starts only once the shell is waiting.
fn program_script(program: &Program, environment: &BTreeMap<String, String>) -> Result<String> {
    let mut variables = match program.is_run_by_cargo {
        true => cargo::forwarded_variables(),
        false => BTreeMap::new(),
    };
    variables.extend(environment.clone());
    let variables = variables.iter();
    let words = variables.map(|(name, value)| format!("{name}={value}"));
    let words = words.chain([program.path.clone()]);
    let words = words.chain(program.arguments.iter().cloned());
    let words: Vec<_> = words.map(|word| quoted(&word)).collect();
    let (dir, path) = (quoted(path_as_utf8(&program.dir)?), quoted(&program.path));
    let skip_output = match program.pass {
        Pass::Only | Pass::Test(_) => "",
        Pass::List(_) | Pass::Warm(_) => "[ $code != 0 ] || exit 0\n",
    };
    Ok(format!(
        "cd {dir} || exit\n\
         {BUSYBOX} cat {path} {LIBRARIES} > /dev/null 2>&1\n\
         ({BUSYBOX} usleep 1000; exec {BUSYBOX} env -i {}) > /run/count/output 2> /run/count/errors\n\
         code=$?\n\
         kill -0 {END_PROCESS} 2> /dev/null\n\
         {skip_output}{BUSYBOX} cat /run/count/output\n\
         {BUSYBOX} cat /run/count/errors >&2\n\
         exit $code",
        words.join(" ")
    ))
}

const BUSYBOX: &str = "/run/count/busybox";
const LIBRARIES: &str = "/lib/x86_64-linux-gnu/libc.so.6 /lib/x86_64-linux-gnu/libm.so.6 \
    /lib/x86_64-linux-gnu/libgcc_s.so.1 /lib64/libc.so.6 /lib64/libm.so.6 /lib64/libgcc_s.so.1";

const ENVIRONMENT: [(&str, &str); 4] = [
    // Set criterion's directory explicitly. Otherwise criterion runs cargo to locate it, and reads
    // earlier results from there.
    ("CRITERION_HOME", "/tmp/criterion"),
    ("HOME", "/tmp"),
    ("LANG", "C.UTF-8"),
    ("PATH", "/usr/local/bin:/usr/bin:/bin"),
];

/// The script that prepares the guest. It disables address space randomization, and enlarges the
/// fault-around window so that a page fault maps all nearby cached pages of a file. The counts then
/// hardly depend on where the linker has put a function. The `sleep` lets the kernel finish
/// booting.
///
/// The shell function `overlay` mounts a host directory so that changes to it stay in the guest. If
/// the kernel has no overlayfs, the directory is mounted read-only instead.
const PREPARATION: &str = "\
{
    echo 0 > /proc/sys/kernel/randomize_va_space
    echo madvise > /sys/kernel/mm/transparent_hugepage/enabled
    mount -t debugfs debug /sys/kernel/debug
    echo 2097152 > /sys/kernel/debug/fault_around_bytes
} 2> /dev/null
sleep 2
mkdir -m 777 /host/run/count /layers /lower
cp /bin/busybox /host/run/count/
mount -t tmpfs layers /layers
mount -o bind /host /lower
overlay() {
    layer=/layers/$((layers += 1))
    mkdir -p -m 777 $layer/lower $layer/upper $layer/work
    mkdir -p \"/host$1\"
    mount -o bind \"/lower$1\" $layer/lower
    options=lowerdir=$layer/lower,upperdir=$layer/upper,workdir=$layer/work
    mount -t overlay -o $options overlay \"/host$1\" || mount -o bind $layer/lower \"/host$1\"
}
";
