//! Typical programs on this host, and in a Debian guest with x86-dbt and with QEMU's TCG.
//!
//! All use the host's own programs and the same files, and must have the same output.

mod session;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use linux_guests::{Flavour, debian};

use cpu_time::median;
use session::Job;

/// The jobs of `jobs.sh`.
const JOBS: [&str; 8] = [
    "gcc",
    "gcc_again",
    "python",
    "gzip",
    "sha256sum",
    "awk",
    "forks",
    "starts",
];

const MEMORY: &str = "1500";
const COMMAND_LINE: &str = "console=ttyS0 quiet panic=-1 cryptomgr.notests";

/// An engine that runs the jobs.
struct Engine {
    name: String,
    command: Command,
}

/// Runs `runs` rounds of all jobs, or of those in `only`.
pub(crate) fn run(runs: usize, only: &[String]) {
    let softmetal = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/release/softmetal");
    assert!(
        softmetal.exists(),
        "build it first: cargo build --release -p softmetal"
    );
    let named = |job: &&str| only.is_empty() || only.iter().any(|name| name == job);
    let jobs: Vec<_> = JOBS.into_iter().filter(named).collect();
    assert!(
        !jobs.is_empty(),
        "there is no such job: take some of {JOBS:?}"
    );

    let input = Input::new(&jobs);
    let engines = engines(&softmetal, &input);
    let mut seconds: BTreeMap<(usize, String), Vec<f64>> = BTreeMap::new();
    for round in 0..runs.max(1) {
        let mut expected: Vec<Job> = Vec::new();
        for (place, engine) in engines.iter().enumerate() {
            eprintln!("round {} of {}: {}", round + 1, runs.max(1), engine.name);
            let done = match session::jobs(&engine.command) {
                Ok(done) => done,
                Err(said) => {
                    println!("{} did not finish; it said:\n{said}", engine.name);
                    continue;
                }
            };
            for job in &done {
                let native = expected.iter().find(|other| other.name == job.name);
                let same = native.is_none_or(|native| native.result == job.result);
                assert!(
                    same,
                    "{} of {} printed something else than natively: {}",
                    job.name, engine.name, job.result
                );
                let times = seconds.entry((place, job.name.clone())).or_default();
                times.push(job.seconds);
            }
            if place == 0 {
                expected = done;
            }
        }
    }
    print(&engines, &jobs, &mut seconds);
}

/// Seconds, and the ratio to native.
fn print(engines: &[Engine], jobs: &[&str], seconds: &mut BTreeMap<(usize, String), Vec<f64>>) {
    print!("{:<10}", "");
    for engine in engines {
        print!("{:>18}", engine.name);
    }
    println!();
    for job in jobs {
        print!("{job:<10}");
        let mut time = |place| {
            seconds
                .get_mut(&(place, (*job).to_owned()))
                .map(|times| median(times))
        };
        let native = time(0);
        for place in 0..engines.len() {
            match (time(place), native) {
                (Some(time), Some(native)) if place > 0 => {
                    print!("{:>18}", format!("{time:.2} s, {:.1} x", time / native));
                }
                (Some(time), _) => print!("{:>18}", format!("{time:.2} s")),
                (None, _) => print!("{:>18}", "not run"),
            }
        }
        println!();
    }
}

/// This host first, because the others are compared with it.
fn engines(softmetal: &Path, input: &Input) -> Vec<Engine> {
    let files = debian::obtain(Flavour::Full, None).expect("Debian's kernel and busybox");
    let mut native = Command::new("sh");
    native
        .args(["-c", &input.script])
        .current_dir(&input.directory);
    let mut engines = vec![Engine {
        name: "native".to_owned(),
        command: native,
    }];
    for (name, options) in [("translated", &["--direct=off"][..]), ("boot", &[])] {
        let mut command = input.guest(softmetal);
        command.args(options);
        engines.push(Engine {
            name: name.to_owned(),
            command,
        });
    }

    let initrd = input.directory.join("initrd");
    let written = input
        .guest(softmetal)
        .arg("--write-initrd")
        .arg(&initrd)
        .status();
    assert!(
        written.expect("softmetal runs").success(),
        "softmetal wrote no RAM disk"
    );
    engines.push(Engine {
        name: "QEMU".to_owned(),
        command: input.qemu(&files.kernel, &initrd),
    });
    engines
}

/// Creates a folder with the files that the jobs read.
struct Input {
    directory: PathBuf,
    /// Script that runs the jobs in that folder.
    script: String,
}

impl Input {
    fn new(jobs: &[&str]) -> Self {
        let directory = std::env::temp_dir().join(format!("programs-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("a directory for the jobs");
        let write = |name: &str, contents: &[u8]| {
            fs::write(directory.join(name), contents).expect("room for the jobs' files");
        };
        write("jobs.sh", include_bytes!("programs/jobs.sh"));
        write("input.py", include_bytes!("programs/input.py"));
        write("input.txt", words().as_bytes());
        // Data that is neither random nor uniform, and that every host with gcc has.
        let compiler = Command::new("gcc")
            .arg("-print-prog-name=cc1")
            .output()
            .expect("gcc");
        let compiler = String::from_utf8(compiler.stdout).expect("a path");
        let program = fs::read(compiler.trim()).expect("gcc's compiler proper");
        write("input.bin", &program[..program.len().min(24 << 20)]);
        let headers = debian::package("libstb-dev").expect("Debian's libstb-dev");
        let header = fs::read(headers.join("usr/include/stb/stb_truetype.h"));
        write(
            "stb_truetype.h",
            &header.expect("the header in its package"),
        );
        let script = format!("exec sh ./jobs.sh {}", jobs.join(" "));
        Self { directory, script }
    }

    fn guest(&self, softmetal: &Path) -> Command {
        let mut command = Command::new(softmetal);
        command.arg("run");
        command.args(["--memory", MEMORY, "--host-tools", "--run", &self.script]);
        command.args(["-k", "6.1", "--share"]).arg(&self.directory);
        command
    }

    fn qemu(&self, kernel: &Path, initrd: &Path) -> Command {
        let mut command = Command::new("qemu-system-x86_64");
        command.args("-accel tcg -nographic -no-reboot -m".split_whitespace());
        command
            .args([MEMORY, "-append", COMMAND_LINE, "-kernel"])
            .arg(kernel);
        command.arg("-initrd").arg(initrd);
        for (tag, folder, options) in [
            ("tools", Path::new("/"), ",readonly=on"),
            ("share", &self.directory, ""),
        ] {
            let folder = folder.display();
            command.args(["-virtfs", &format!("local,path={folder},mount_tag={tag},security_model=none,multidevs=remap{options}")]);
        }
        command
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// 12 MiB with about 50,000 different words, a few of them frequent.
fn words() -> String {
    let (mut text, mut seed) = (String::new(), 1_u64);
    while text.len() < 12 << 20 {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let (bits, length) = ((seed >> 33) % 50_000, seed >> 60);
        let word = if length < 8 { bits % 200 } else { bits };
        text.push_str(&format!("{word:x}{}", if length == 3 { "\n" } else { " " }));
    }
    text
}
