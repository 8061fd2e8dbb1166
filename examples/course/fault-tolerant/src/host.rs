//! The command that runs one of the hosts.

use std::io::{self, Read};
use std::path::PathBuf;
use std::process;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use vm_failover::network::Cable;
use vm_failover::{Cluster, Faults, Host, Pair, Security};

use crate::disk;
use crate::guest::GuestConfig;
use crate::report::Lines;
use crate::work::Work;

/// Options of a host.
#[derive(Clone, Debug, Args)]
pub(crate) struct HostArgs {
    /// The host's name, of letters and digits; must be unique.
    #[arg(long, value_parser = host_name)]
    pub(crate) name: String,
    /// Address of the hub that connects the guest's network.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) hub: String,
    /// A directory that all hosts share, such as the storage of the guest's disks. When they lose
    /// contact, the first to create a file there continues.
    #[arg(long, value_name = "FOLDER", required_unless_present = "members")]
    pub(crate) arbiter: Option<PathBuf>,
    /// Address of the host to follow; without it, a guest is booted here.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) join: Option<String>,
    /// The guest's disk, a raw image with ext4, written in place. With --join it is created as a
    /// copy of the other host's disk. The hosts of a cluster start with copies of one image.
    #[arg(long, value_name = "FILE")]
    pub(crate) disk: Option<PathBuf>,
    /// Address to listen on for hosts that join. Beyond loopback, all hosts need the credentials
    /// that `cluster-credentials` issues.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0")]
    pub(crate) listen: String,
    /// Addresses of all hosts of a cluster, the same list for each. The log is then a Raft log: its
    /// leader leads the guest, and no arbiter is used.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', num_args = 1.., requires_all = ["member", "first_start"], conflicts_with_all = ["arbiter", "join", "listen", "no_output_rule", "flip"])]
    pub(crate) members: Vec<String>,
    /// This host's index in that list, from 0.
    #[arg(long, value_name = "NUMBER", requires = "members")]
    pub(crate) member: Option<usize>,
    /// A file that you create to let a cluster boot a new guest. The host deletes it.
    #[arg(long, value_name = "FILE", requires = "members")]
    pub(crate) first_start: Option<PathBuf>,
    /// Maximum length of a cluster's log in MiB, before it is replaced by a copy of the guest.
    #[arg(long, value_name = "MIB", default_value_t = 64, requires = "members", value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub(crate) log: u64,
    /// Seed of the guest's random numbers; the same for all hosts of a cluster.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) seed: u64,
    /// Send the backup the guest's changed state at this interval, instead of its input.
    #[arg(long, value_name = "MS", conflicts_with = "members", value_parser = clap::value_parser!(u64).range(5..=10_000))]
    pub(crate) checkpoints: Option<u64>,
    /// Keep the guest busy with this work, besides serving clients.
    #[arg(long, value_name = "WORK", num_args = 0..=1, default_missing_value = "sha256sum")]
    pub(crate) busy: Option<Work>,
    /// Guest memory in MiB, if a guest is booted.
    #[arg(long, value_name = "MIB", default_value_t = 128, value_parser = clap::value_parser!(u64).range(96..=2048))]
    pub(crate) memory: u64,
    /// Number of vCPUs, time-sliced on one thread, if a guest is booted.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(crate) cpus: u8,
    /// How long the other host may be silent, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(50..=60_000))]
    pub(crate) silence: u64,
    /// How far the backup may lag behind before the guest waits, in milliseconds of guest time.
    #[arg(long, value_name = "MS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(20..=60_000))]
    pub(crate) lag: u64,
    /// Release output at once. After a takeover, clients may know of answers that the backup does
    /// not.
    #[arg(long)]
    pub(crate) no_output_rule: bool,
    /// Continue whatever the arbiter answers. Both hosts do then, and their guests give clients
    /// conflicting answers.
    #[arg(long, conflicts_with = "members")]
    pub(crate) split_brain: bool,
    /// As a backup, flip a bit of the guest's DR0 after this many milliseconds, to test that it is
    /// detected.
    #[arg(long, value_name = "MS")]
    pub(crate) flip: Option<u64>,
    /// Give the guest a bug: the request `fatal` crashes its kernel.
    #[arg(long)]
    pub(crate) bug: bool,
    /// Exit when standard input is closed, together with the process that started this one.
    #[arg(long)]
    pub(crate) until_stdin_ends: bool,
}

impl HostArgs {
    fn shape(&self) -> GuestConfig {
        GuestConfig {
            memory: self.memory << 20,
            processors: self.cpus,
            seed: self.seed,
            work: self.busy,
            has_disk: self.disk.is_some(),
            has_bug: self.bug,
        }
    }

    fn pair(&self) -> Result<Pair> {
        Ok(Pair {
            name: self.name.clone(),
            arbiter: self
                .arbiter
                .clone()
                .context("--arbiter is required, unless --members is given")?,
            join: self.join.clone(),
            listen: self.listen.clone(),
            checkpoints: self.checkpoints.map(Duration::from_millis),
            faults: Faults {
                no_output_rule: self.no_output_rule,
                split_brain: self.split_brain,
                flip: self.flip.map(Duration::from_millis),
            },
        })
    }
}

/// The arbiter's files contain this name.
fn host_name(text: &str) -> Result<String, &'static str> {
    let is_name = !text.is_empty() && text.chars().all(|letter| letter.is_ascii_alphanumeric());
    is_name
        .then(|| text.to_owned())
        .ok_or("a name consists of letters and digits")
}

/// Runs a host until another one has taken over, or the guest ends.
pub(crate) fn run(args: &HostArgs) -> Result<()> {
    if args.until_stdin_ends {
        thread::spawn(|| {
            let _ = io::stdin().read_to_end(&mut Vec::new());
            process::exit(0);
        });
    }
    let named = || format!("cannot connect to the hub at {}", args.hub);
    let cable = Cable::connect(&args.hub).with_context(named)?;
    if let Some(disk) = args.disk.as_deref().filter(|_| args.join.is_none()) {
        drop(disk::open(disk)?);
    }
    let shape = args.shape();
    let mut host = Host::new(move || Ok(shape.load()?), cable, Lines);
    host.disk.clone_from(&args.disk);
    host.silence = Duration::from_millis(args.silence);
    host.lag = Duration::from_millis(args.lag);
    host.security = Security::from_env()?;
    match args.member.zip(args.first_start.clone()) {
        Some((member, first_start)) => host.run_member(&Cluster {
            members: args.members.clone(),
            member,
            first_start,
            log_bytes: args.log << 20,
        })?,
        None => host.run_pair(&args.pair()?)?,
    }
    Ok(())
}
