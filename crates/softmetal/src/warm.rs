//! Runs commands from a cached snapshot of a booted VM.

mod create;
mod key;

use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use linux_guests::output::say;
use machine::snapshot::StoredMachine;

use crate::config::{Config, Profile, StreamsArg};
use crate::description::{ChosenKernel, Description, Initramfs, decide_engine, uses_virtio_fs};
use crate::private_cache::PrivateCache;
use crate::{payload, signals, snapshot};
pub(crate) use create::TimedOut;

/// The options that allow a warm start by default, because a restored guest then behaves like a
/// freshly booted one. Any option that is not listed causes a cold boot, unless `--warm` is given.
const EQUIVALENT_OPTIONS: &str = "--append --counters --cpu --cpus --direct --engine --env \
    --forward --grace --guest --host-tools --isolate --kernel --memory --net --net-outside \
    --no-sandbox --no-translation-cache --perf-map --rdrand --setup --share --threads --timeout \
    --timeout-code --translate-after --user --x86-64-v3 --allow-oops --fail-on-warning \
    --kernel-log --private";
/// The cache's size limit: about ten snapshots.
const CACHE_BYTES_MAX: u64 = 1 << 30;
/// The approximate heap size for the decoded code of a short command.
const HEAP: usize = 16 << 20;

/// A verified snapshot, and the description of the guest that restores it and gets the command.
pub(crate) type WarmStart = (StoredMachine<File>, Description);

/// Whether a run tries to start from a snapshot.
pub(crate) fn should_try_warm_start(config: &Config) -> bool {
    config.program.warm || config.program.warm_into.is_some() || is_default(config)
}

/// Whether to use a warm start by default. Runs that show boot messages boot cold, as do runs on
/// KVM, where the guest has the host's CPU model.
fn is_default(config: &Config) -> bool {
    let is_equivalent = |given: &String| EQUIVALENT_OPTIONS.split(' ').any(|name| name == given);
    config.program.quiet
        && config.program.supervisor
        && config.explicit.iter().all(is_equivalent)
        && decide_engine(config).is_ok_and(|decision| !decision.kvm)
}

/// Finds or creates the snapshot for `config`. A deterministic guest runs the script `preamble`
/// before its command. Returns `None` if an ordinary guest must boot cold.
pub(crate) fn prepare(config: &Config, preamble: &str) -> Result<Option<WarmStart>> {
    if config.program.run.is_none() {
        bail!("--warm needs commands: --run COMMANDS, or -- PROGRAM");
    }
    let waiting = warm_snapshot_config(config);
    if let Some(path) = &config.program.warm_into {
        create::serve(&waiting, path)?;
        std::process::exit(0);
    }
    let is_deterministic = config.profile() == Profile::Deterministic;
    let is_requested = config.program.warm || is_deterministic;
    let kernel = match ChosenKernel::obtain(&waiting) {
        // Boot cold if the kernel predates virtio-fs, because it may be unable to reseed its RNG.
        // Also boot cold after an error, which that boot will report.
        Ok(kernel) if !is_requested && !uses_virtio_fs(config, &kernel.files) => return Ok(None),
        Err(_) if !is_requested => return Ok(None),
        kernel => kernel?,
    };
    let seed = payload::random()?;
    let initramfs = Initramfs::new(config, &kernel.files)?;
    let start = payload::with_ram_disk(&initramfs, |disk| match is_deterministic {
        true => [preamble, &disk.start()].concat().into_bytes(),
        false => disk.plan(&seed),
    })?;
    let waiting = Description::of_linux(&waiting, kernel)?;
    let name = key::snapshot_cache_key(&waiting)?;
    let mut restored = config.clone();
    restored.state.restore = Some(PathBuf::from(&name));
    restored.program.start = Some(start);
    machine::x86_dbt::vmm::warm_up(HEAP);
    let (saved, guest) = match from_cache(&restored, &name, is_requested) {
        Ok(start) => start,
        Err(error) if error.is::<TimedOut>() || signals::has_arrived() => return Err(error),
        Err(error) if is_requested && error.is::<create::BootFailed>() => return Err(error),
        // A deterministic run must not fall back, because a cold boot has a different digest and
        // counts.
        Err(_) if is_deterministic => {
            let file = tempfile::NamedTempFile::new().context("cannot store the snapshot")?;
            create::create_in_subprocess(config, &file, &name, is_requested)?;
            open(file.into_file(), &restored)?
        }
        Err(error) => {
            say(format_args!("warm:    booting cold: {error:#}"));
            return Ok(None);
        }
    };
    let kernel = waiting.kernel;
    Ok(Some((saved, Description { kernel, ..guest })))
}

/// Derives the configuration of the snapshot's VM, which boots and waits for a command.
fn warm_snapshot_config(config: &Config) -> Config {
    let mut waiting = config.clone();
    // Boot with `Input`, because its ports cover the needs of every other mode.
    waiting.program.streams = Some(StreamsArg::Input);
    waiting.program.run = None;
    waiting.program.awaits_commands = true;
    waiting
}

fn from_cache(config: &Config, name: &str, is_requested: bool) -> Result<WarmStart> {
    let cache = PrivateCache::open("snapshots", CACHE_BYTES_MAX, config.program.isolate)?;
    let cached = || {
        let opened = open(cache.get(name)?, config).inspect_err(|error| {
            say(format_args!("warm:    the snapshot is damaged: {error:#}"));
            cache.remove(name);
        });
        opened.ok()
    };
    if let Some(start) = cached() {
        return Ok(start);
    }
    if config.program.isolate {
        bail!("--isolate adds no snapshot to the cache; the same run without it does");
    }
    let unwritable = || format!("cannot write to {}", cache.dir().display());
    create::check_space(cache.dir()).with_context(unwritable)?;
    let _turn = create::acquire_boot_lock(&cache, name, config).with_context(unwritable)?;
    if let Some(start) = cached() {
        return Ok(start);
    }
    let file = cache.create().with_context(unwritable)?;
    create::create_in_subprocess(config, &file, name, is_requested)?;
    let start = open(File::open(&file)?, config)?;
    // Best effort: this run can use its snapshot even if caching it fails.
    let _ = cache.publish(file, name);
    Ok(start)
}

/// Opens a snapshot and verifies every page now, since it is too late to fall back once the command
/// runs.
fn open(file: File, config: &Config) -> Result<WarmStart> {
    let (saved, guest) = snapshot::open(file, config.clone())?;
    saved.verify()?;
    Ok((saved, guest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_start_is_default_only_if_equivalent_to_cold_boot() {
        let is_warm = |options: &str| {
            let config = Config::from_line(&format!("run --direct=off --engine={options}"));
            should_try_warm_start(&config.resolve().unwrap())
        };
        for options in ["dbt -- x", "dbt --timeout=5 --memory=1G -k6.1 -- x"] {
            assert!(is_warm(options), "{options}");
        }
        for option in
            "--cold --icount --verbose --gdb=1 --disk=d --save=s --expect=x --load=m".split(' ')
        {
            assert!(!is_warm(&format!("dbt {option} -- x")), "{option}");
        }
        assert!(!is_warm("kvm -- x") && !is_warm("dbt --run x") && !is_warm("dbt"));
    }
}
