//! Snapshots of booted servers. A restored server responds within milliseconds.

use std::fs::File;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use linux_images::internal::ErrorContext;
use machine::Machine;
use machine::boot::StartState;
use machine::devices::Section;
use machine::kernel::{KernelImage, allocate_ram};
use machine::snapshot::ForkPoint;
use machine::x86_dbt::vmm::warm_up;
use mio::Poll;
use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};

use super::Program;
use super::run::{Lines, open_forward, serve, server};
use crate::new_file::NewFile;
use crate::realtime::{Network, RealtimeVm};
use crate::server::{Generations, boot};
use crate::{Error, Result};

/// The metadata stored with a snapshot.
#[derive(Debug, Serialize, Deserialize)]
struct SnapshotMetadata {
    /// The tool that wrote the snapshot.
    by: String,
    /// The program's path in the guest.
    program: String,
    memory: u64,
    /// The host port and the guest port.
    ports: (u16, u16),
    /// The guest address of the [`CLOCK`] variable.
    clock: u64,
}

/// Boots a program until it accepts connections on the guest port `ports.1`, and writes a snapshot
/// for [`restore`]. `clock` is the address of the [`CLOCK`] variable in `kernel`.
///
/// # Errors
///
/// If the program accepts no connections or the file cannot be written. An existing file is then
/// kept.
pub fn save(
    (kernel, clock): (KernelImage, u64),
    program: &Program,
    memory: u64,
    ports: (u16, u16),
    to: &Path,
) -> Result<()> {
    let action = || format!("write {}", to.display());
    // Create the file before booting, to fail early.
    let new = NewFile::create(to).doing(action)?;
    let mut server = server(kernel, program, memory, ports.1, "")?;
    server.shown = true;
    let (mut machine, _) = boot(server, Generations::new()?.next())?;
    let metadata = SnapshotMetadata {
        by: BY.into(),
        program: program.path().into(),
        memory,
        ports,
        clock,
    };
    let file = new.file().try_clone().doing(action)?;
    machine
        .save_to_map(file, &Section::new(1, &metadata))
        .doing(action)?;
    new.keep().map(drop).doing(action)
}

/// Restores a program, runs it to completion with its output on standard output, and returns its
/// exit code. The file is mapped and must not change meanwhile. `ports` (host, guest) defaults to
/// the saved ports. If `name` is given, the snapshot must contain that program.
///
/// # Errors
///
/// If the file is not a snapshot of the expected program.
pub fn restore(file: &Path, ports: Option<(u16, u16)>, name: Option<&str>) -> Result<ExitCode> {
    let invalid = |reason: String| Error::invalid(file.display(), reason);
    let action = || format!("continue from {}", file.display());
    let opened = File::open(file).at(file)?;
    warm_up(HEAP);
    let (point, section) = ForkPoint::open(opened).doing(action)?;
    let metadata = section
        .get::<SnapshotMetadata>(1)
        .ok()
        .filter(|metadata| metadata.by == BY);
    let metadata = metadata.ok_or_else(|| {
        invalid(
            "a machine of another program's; `unikernels program --save` writes files for this"
                .into(),
        )
    })?;
    let file_name = |path: &str| Path::new(path).file_name().map(ToOwned::to_owned);
    if let Some(name) = name
        && file_name(name) != file_name(&metadata.program)
    {
        return Err(invalid(format!("has {}, not {name}", metadata.program)));
    }
    let inner = metadata.ports.1;
    let (own, asked) = ports.unwrap_or(metadata.ports);
    // Reject a different guest port. Equal host and guest ports are allowed, because they result
    // from a single port on the command line.
    if asked != inner && asked != own {
        return Err(invalid(format!("serves port {inner}, not {asked}")));
    }
    let poll = Poll::new()?;
    let forward = open_forward(&poll, (own, inner))?;
    let network = Network::default();
    let described = Machine::loaded(allocate_ram(metadata.memory)?, StartState::reset())
        .network_to(network.clone())
        .generation_id([0; 16])
        .time_limit(Duration::MAX)
        .console(Lines::new(std::io::stdout()));
    let mut machine = described.fork(&point).doing(action)?;
    // Each restore of this snapshot must get different random numbers.
    machine.renew_generation(Generations::new()?.next());
    // Monotonic time resumes where it stopped, so timers keep their remaining time. Only the wall
    // clock jumps to the present.
    let ran = Duration::from_nanos(machine.board().now());
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
    let day = since_1970.unwrap_or_default().saturating_sub(ran);
    let day = u64::try_from(day.as_nanos()).unwrap_or(u64::MAX);
    let clock = GuestAddress(metadata.clock);
    let set = machine.ram().write_slice(&day.to_le_bytes(), clock);
    set.map_err(|_| invalid("the guest has no clock".into()))?;
    let began = Instant::now().checked_sub(ran);
    let began = began.ok_or_else(|| invalid("ran longer than this host's clock".into()))?;
    serve(
        RealtimeVm::new(machine, network, began),
        poll,
        Some(&forward),
    )
}

/// The symbol in the `unikernel` crate that holds the VM's start time, in Unix nanoseconds.
pub const CLOCK: &str = "unikernel::linux::clock::DAY";
/// The heap size needed up to the first response.
const HEAP: usize = 4 << 20;
const BY: &str = "unikernels program";
