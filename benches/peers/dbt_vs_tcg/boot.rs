//! Debian's cloud kernel with busybox: processor time of the whole process until power-off.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cpu_time::{child_time, median};

/// Only the boot, `runs` times for each case.
pub(crate) fn run(runs: f64) {
    let guest = Guest::new();
    let cases = [
        ("default options", "", &[][..]),
        (
            "without the translation cache",
            "",
            &["--no-translation-cache"],
        ),
        ("without crypto self-tests", "cryptomgr.notests", &[]),
    ];
    // The cases alternate, so that a change in the host's speed affects all of them alike.
    let round = || cases.map(|(_, extra, options)| guest.compare(extra, options));
    let rounds: Vec<_> = (0..(runs as usize).max(1)).map(|_| round()).collect();
    for (case, (name, ..)) in cases.iter().enumerate() {
        let [ours, tcg] = [0, 1].map(|engine| {
            let mut times: Vec<_> = rounds.iter().map(|round| round[case][engine]).collect();
            median(&mut times)
        });
        println!(
            "{name:<30} ours {ours:.2} s, TCG {tcg:.2} s of processor time: {:.2}",
            ours / tcg
        );
    }
}

struct Guest {
    softmetal: PathBuf,
    kernel: PathBuf,
    /// Directory for the initial RAM disk.
    directory: PathBuf,
}

impl Guest {
    fn new() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let softmetal = root.join("target/release/softmetal");
        assert!(
            softmetal.exists(),
            "build it first: cargo build --release -p softmetal"
        );
        let directory = std::env::temp_dir().join(format!("tcg-boot-{}", std::process::id()));
        std::fs::create_dir_all(&directory).expect("a directory");
        let mut guest = Self {
            softmetal,
            kernel: PathBuf::new(),
            directory,
        };
        // Downloads the packages.
        guest.write_initrd();
        guest.kernel = kernel(&root.join("target/guests"));
        guest
    }

    fn write_initrd(&self) -> PathBuf {
        let initrd = self.directory.join("initrd");
        let mut write = Command::new(&self.softmetal);
        write.arg("run");
        write
            .args(["-k", "6.12", "--run", "true", "--write-initrd"])
            .arg(&initrd);
        assert!(
            quiet(&mut write)
                .status()
                .expect("softmetal runs")
                .success()
        );
        initrd
    }

    /// The seconds of one boot of ours, then of TCG.
    fn compare(&self, extra: &str, options: &[&str]) -> [f64; 2] {
        let initrd = self.write_initrd();
        let line = format!("console=ttyS0 quiet panic=-1 {extra}");
        let mut ours = Command::new(&self.softmetal);
        ours.arg("run");
        ours.args(options);
        ours.args(["--engine", "dbt", "--cmdline", &line, "--kernel"]);
        ours.arg(&self.kernel).arg("--initrd").arg(&initrd);
        let mut tcg = Command::new("qemu-system-x86_64");
        tcg.args("-accel tcg -m 512 -nographic -no-reboot -kernel".split_whitespace());
        tcg.arg(&self.kernel)
            .arg("-initrd")
            .arg(&initrd)
            .args(["-append", &line]);
        [ours, tcg].map(|mut command| child_time(quiet(&mut command), 0))
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

fn quiet(command: &mut Command) -> &mut Command {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
}

fn kernel(guests: &Path) -> PathBuf {
    let packages = std::fs::read_dir(guests).expect("packages that softmetal has fetched");
    let cloud = packages
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().contains("-6.12."))
        .find(|entry| entry.file_name().to_string_lossy().contains("cloud"))
        .expect("the cloud kernel's package");
    let boot = std::fs::read_dir(cloud.path().join("boot")).expect("a boot directory");
    boot.flatten()
        .map(|entry| entry.path())
        .find(|path| {
            path.file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("vmlinuz"))
        })
        .expect("a kernel")
}
