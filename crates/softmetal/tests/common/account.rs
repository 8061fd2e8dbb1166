//! A test user with a private home directory, who runs `softmetal` on one kernel.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use linux_guests::{Flavour, debian};
use tempfile::TempDir;
use test_support::require;

use super::{RunOutput, user_cache};

/// Defines the tests that call `$check` as root and as another user, on old and new kernels. Only
/// the ordinary user on the latest kernel is not a long test.
macro_rules! for_each_account {
    ($check:path) => {
        for_each_account!($check, user_on_latest, false, "latest", "system test");
        for_each_account!($check, long_root_on_6_1, true, "6.1", "long test");
        for_each_account!($check, long_root_on_6_12, true, "6.12", "long test");
        for_each_account!($check, long_user_on_6_1, false, "6.1", "long test");
        for_each_account!($check, long_root_on_latest, true, "latest", "long test");
    };
    ($check:path, $name:ident, $as_root:literal, $kernel:literal, $kind:literal) => {
        #[test]
        #[ignore = $kind]
        fn $name() {
            if let Some(account) = Account::new($as_root, $kernel) {
                $check(&account);
            }
        }
    };
}
pub(crate) use for_each_account;

pub(crate) struct Account {
    home: TempDir,
    drops_root: bool,
    /// The value of `XDG_CACHE_HOME`. Without it, the cache is in the home directory.
    shared_cache: Option<PathBuf>,
    kernel: &'static str,
}

impl Account {
    pub(crate) fn new(as_root: bool, kernel: &'static str) -> Option<Self> {
        let is_root = rustix::process::geteuid().is_root();
        require!("root", is_root || !as_root);
        require!(program "apt-get");
        let files = debian::obtain_version(kernel, Flavour::Full, None);
        require!("debian-packages", files).module_index().unwrap();
        // Create the home directory outside /tmp, because the guest cannot see the host's /tmp.
        let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        fs::create_dir(home.path().join("project")).unwrap();
        let drops_root = is_root && !as_root;
        if drops_root {
            let owned = Command::new("chown")
                .args(["-R", "65534:65534"])
                .arg(home.path())
                .status();
            assert!(owned.unwrap().success());
        }
        Some(Self {
            home,
            drops_root,
            shared_cache: drops_root.then(user_cache::shared),
            kernel,
        })
    }

    /// Gives an ordinary user `~/.cache` without snapshots, for tests that inspect or damage it.
    pub(crate) fn with_own_cache(mut self) -> Self {
        if self.shared_cache.take().is_some() {
            user_cache::fill(&self.home.path().join(".cache"));
        }
        self
    }

    /// A path relative to `~/project`.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.home.path().join("project").join(name)
    }

    /// A shell in `~/project`, where `$RUN` is `softmetal run` with the kernel.
    pub(crate) fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("setpriv");
        if self.drops_root {
            command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
            let is_private = |path: &Path| path.metadata().unwrap().mode() & 1 == 0;
            let cargo = Path::new(env!("CARGO"))
                .ancestors()
                .filter(|_| script.contains("$CARGO"));
            if self
                .home
                .path()
                .ancestors()
                .skip(1)
                .chain(cargo)
                .any(is_private)
            {
                // Let the test user read root's home directory, which contains the build or the
                // toolchain.
                command.args([
                    "--securebits=+no_setuid_fixup",
                    "--inh-caps=+dac_read_search",
                    "--ambient-caps=+dac_read_search",
                ]);
            }
        }
        let program = env!("CARGO_BIN_EXE_softmetal");
        // Reset the signal dispositions, because background jobs inherit ignored signals.
        command
            .args(["env", "--default-signal", "sh", "-ec", script])
            .env_clear()
            .env("PATH", "/usr/local/go/bin:/usr/sbin:/usr/bin:/sbin:/bin")
            .env("HOME", self.home.path())
            .envs(
                self.shared_cache
                    .iter()
                    .map(|cache| ("XDG_CACHE_HOME", cache)),
            )
            .env("CARGO", env!("CARGO"))
            .env(
                "RUN",
                format!("{program} run --engine=dbt -k {}", self.kernel),
            )
            .current_dir(self.path(""))
            .stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self, script: &str) -> RunOutput {
        self.shell(script).output().unwrap().into()
    }

    #[track_caller]
    pub(crate) fn succeed(&self, script: &str) -> RunOutput {
        let ended = self.run(script);
        assert_eq!(ended.code, Some(0), "{ended:?} of {script}");
        ended
    }
}
