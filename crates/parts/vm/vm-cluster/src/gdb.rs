//! Attaches gdb to one node, with reverse execution, while the other nodes are paused.

use std::str::FromStr;

use linux_guests::gdb::{Left, Screen, Server, Way, debug};
use machine::cluster::Machines;
use machine::cluster::virtual_lan::Fault;

use crate::error::{Error, ParseError, Result};

/// The node and time at which a run waits for gdb. Parsed from text such as `n2@12.345`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GdbStop {
    /// The node's index.
    pub node: usize,
    /// Nanoseconds since the start of the run.
    pub at: u64,
}

impl FromStr for GdbStop {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // Reuse the parser for faults, because nodes and times have the same syntax there.
        let fault = format!("cut {text}+0").parse::<Fault>();
        let fault = fault.ok().filter(|_| !text.contains('>'));
        let ports = fault.iter().flat_map(|fault| fault.links.ports());
        match (&ports.collect::<Vec<_>>()[..], &fault) {
            (&[node], Some(fault)) => Ok(Self {
                node,
                at: fault.during.start,
            }),
            _ => Err(ParseError::new(
                "say which machine and when, in seconds, as in n2@12.345",
            )),
        }
    }
}

/// Serves one gdb session on `node`. Returns whether gdb killed the run.
pub(crate) fn serve_session(machines: &mut Machines, node: usize) -> Result<bool> {
    let server = Server::new(0)?;
    let address = server.address()?;
    let left = machines.look_back(node, move |machine, travel| {
        // Print the command only once reverse execution is set up, because gdb times out after two
        // seconds without a reply.
        log::info!(target: "progress", "n{node} waits for gdb: gdb -ex 'set architecture i386:x86-64' -ex 'target remote {address}'");
        let way = Way {
            travel,
            is_recorded: true,
            from_end: false,
        };
        let debugged = debug(server.wait()?, machine.parts_mut(), way, &mut NullScreen);
        debugged.map(|(left, _)| left)
    });
    let left = left?.map_err(|source| Error::Gdb { node, source })?;
    if left != Left::Killed {
        log::info!(target: "progress", "gdb has left: the run resumes");
    }
    Ok(left == Left::Killed)
}

/// Ignores console events: the VM stores its own output, and rolls it back with its state.
struct NullScreen;

impl Screen for NullScreen {
    fn mute(&mut self, _: bool) {}

    fn print(&mut self, _: &[u8]) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gdb_stop_parses_node_and_time() {
        let stop = |text: &str| {
            text.parse::<GdbStop>()
                .ok()
                .map(|stop| (stop.node, stop.at))
        };
        assert_eq!(stop("n2@12.345"), Some((2, 12_345_000_000)));
        assert_eq!(stop("0 @3ms"), Some((0, 3_000_000)));
        for wrong in [
            "", "n2", "@3", "n1,n2@3", "n1>n2@3", "n1>n1@3", "n1@3+1", "n1@x",
        ] {
            assert_eq!(stop(wrong), None, "{wrong}");
        }
    }
}
