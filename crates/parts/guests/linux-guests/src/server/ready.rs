//! Boots a VM until its server accepts connections.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use machine::network::FromGuest;
use machine::{Machine, Progress};

use super::{Description, with_disk};
use crate::realtime::Network;
use crate::{Error, Result};

/// Boots a server with generation ID `id` until it accepts connections and is idle. Also returns
/// the host time of guest time zero.
pub(crate) fn boot(server: Description, id: [u8; 16]) -> Result<(Machine, Instant)> {
    // Pass the boot time on the command line. Images that do not need it ignore the argument.
    let (began, command_line) = stamp_boot_time(&server.command_line);
    let network = Network::default();
    let mut builder = Machine::builder(server.kernel)
        .command_line(&command_line)
        .memory(server.memory)
        .generation_id(id)
        .time_limit(Duration::MAX);
    if let Some(initrd) = server.initrd {
        builder = builder.initrd(initrd);
    }
    builder = builder.network_to(network.clone());
    if let Some(disk) = &server.disk {
        builder = with_disk(builder, disk)?;
    }
    if server.shown {
        builder = builder.show_console();
    }
    let mut machine = builder.build()?;
    wait_for_port(&mut machine, &network, server.port, began).map_err(|reason| Error::Guest {
        reason: format!(
            "the server takes no connections at port {}: {reason}",
            server.port
        ),
        printed: machine.console(),
    })?;
    Ok((machine, began))
}

/// Returns the current instant, and `command_line` with the matching wall-clock time prepended.
pub(crate) fn stamp_boot_time(command_line: &str) -> (Instant, String) {
    let began = Instant::now();
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
    let since_1970 = since_1970.unwrap_or_default().as_nanos();
    (began, format!("unikernel.time={since_1970} {command_line}"))
}

/// Runs the VM until its server has accepted a probe connection and is idle again.
fn wait_for_port(
    machine: &mut Machine,
    network: &Network,
    port: u16,
    began: Instant,
) -> Result<(), String> {
    let mut connection = None;
    let mut is_ready = false;
    loop {
        match machine.advance(INSTRUCTIONS) {
            Progress::Ended(stop) => {
                let code = machine.exit_code();
                return Err(format!("it has ended: {stop:?}, exit code {code:?}"));
            }
            Progress::Asleep if is_ready && network.0.borrow().is_quiet() => return Ok(()),
            Progress::Asleep => {
                let mut nat = network.0.borrow_mut();
                match connection {
                    // Wait for the probe connection to close.
                    None if is_ready => {}
                    None => connection = nat.open(port),
                    Some(id) if nat.room(id) > 0 => {
                        is_ready = true;
                        nat.reset(id);
                        connection = None;
                    }
                    Some(id) => {
                        if nat.take(id, |_| 0) == FromGuest::Gone {
                            connection = None;
                        }
                    }
                }
                drop(nat);
                machine.board_mut().look_at_network();
                let next = machine.board().now() + PROBE_INTERVAL_NS;
                let next = machine
                    .board()
                    .next_deadline()
                    .map_or(next, |due| due.min(next));
                machine.board_mut().skip_idle_to(next);
            }
            _ => {}
        }
        if began.elapsed() > TIMEOUT {
            return Err(format!("not within {} s", TIMEOUT.as_secs()));
        }
    }
}

const INSTRUCTIONS: u64 = 2_000_000;
/// The interval between connection attempts.
const PROBE_INTERVAL_NS: u64 = 1_000_000;
/// The timeout for the server to start accepting connections.
const TIMEOUT: Duration = Duration::from_secs(120);
