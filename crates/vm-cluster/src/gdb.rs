//! gdb on one of the machines, at a time of a run, while the others stand still. It can go back.

use std::str::FromStr;

use linux_guests::gdb::{Left, Screen, Server, Way, debug};
use linux_guests::output;
use machine::Machines;
use machine::virtual_lan::Fault;

use crate::error::{Error, ParseError, Result};

/// Where a debugger comes in: `n2@12.345`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub node: usize,
    /// Nanoseconds, counted as those of faults are.
    pub at: u64,
}

impl FromStr for Place {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // Machines and times are written as in faults.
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

/// Waits for a debugger and lets it look into a machine; whether it has ended the run.
pub(crate) fn attend(machines: &mut Machines, node: usize) -> Result<bool> {
    let server = Server::new(0)?;
    let address = server.address()?;
    let left = machines.look_back(node, move |machine, travel| {
        // Not before the way back is there: gdb waits for no more than two seconds.
        output::complain(format_args!(
            "n{node} waits for gdb: gdb -ex 'set architecture i386:x86-64' -ex 'target remote {address}'"
        ));
        let way = Way {
            travel,
            is_recorded: true,
            from_end: false,
        };
        let debugged = debug(server.wait()?, machine.parts_mut(), way, &mut Kept);
        debugged.map(|(left, _)| left)
    });
    let left = left?.map_err(|source| Error::Gdb { node, source })?;
    if left != Left::Killed {
        output::complain("gdb has left: the run goes on from where it was");
    }
    Ok(left == Left::Killed)
}

/// What the guest prints is kept with the machine, and goes back with it.
struct Kept;

impl Screen for Kept {
    fn mute(&mut self, _: bool) {}

    fn print(&mut self, _: &[u8]) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_a_machine_and_a_time() {
        let place = |text: &str| {
            text.parse::<Place>()
                .ok()
                .map(|place| (place.node, place.at))
        };
        assert_eq!(place("n2@12.345"), Some((2, 12_345_000_000)));
        assert_eq!(place("0 @3ms"), Some((0, 3_000_000)));
        for wrong in [
            "", "n2", "@3", "n1,n2@3", "n1>n2@3", "n1>n1@3", "n1@3+1", "n1@x",
        ] {
            assert_eq!(place(wrong), None, "{wrong}");
        }
    }
}
