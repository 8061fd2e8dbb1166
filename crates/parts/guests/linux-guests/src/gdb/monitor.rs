//! gdb `monitor` commands.

use gdbstub::target::ext::monitor_cmd::{ConsoleOutput, MonitorCmd, outputln};
use machine::x86_dbt::State;

use super::target::{DebugTarget, Failure, Writer, tid};

impl DebugTarget<'_> {
    fn run_monitor_command(&mut self, text: &str) -> Result<String, Failure> {
        let words: Vec<_> = text.split_whitespace().collect();
        let number = |text: &str| match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16).ok(),
            None => text.parse().ok(),
        };
        let argument = words.get(1).and_then(|word| number(word));
        match (&words[..], argument) {
            (["goto", _], Some(ticks)) => {
                self.go_to(ticks)?;
                let now = self.engine.ticks();
                Ok(format!("at instruction {now}: flushregs shows it"))
            }
            (["writer", _], Some(address)) => Ok(match self.find_last_writer(address)? {
                Writer::Instruction {
                    processor,
                    rip,
                    ticks,
                } => format!(
                    "{address:#x} was written by the instruction at {rip:#x}{}: monitor goto {ticks}",
                    self.thread_suffix(processor)
                ),
                Writer::Nobody => format!("{address:#x} was not written before"),
                Writer::Unknown => "interrupted".to_owned(),
            }),
            (["where"], _) => Ok(format!("at instruction {}", self.engine.ticks())),
            (["registers"], _) => {
                let states = self.engine.all_processors().map(|cpu| cpu.state());
                let states: Vec<_> = states.collect();
                let several = states.len() > 1;
                let texts = states.iter().enumerate().map(|(number, state)| {
                    let head = format!("thread {}\n", tid(number));
                    let head = if several { head } else { String::new() };
                    head + &format_system_registers(state)
                });
                Ok(texts.collect::<Vec<_>>().join("\n"))
            }
            _ => Ok(HELP.to_owned()),
        }
    }

    /// Returns a message suffix that names the vCPU's gdb thread, or an empty string if there is
    /// only one vCPU.
    fn thread_suffix(&mut self, number: usize) -> String {
        match self.engine.all_processors().len() {
            1 => String::new(),
            _ => format!(" in thread {}", tid(number)),
        }
    }
}

fn format_system_registers(state: &State) -> String {
    format!(
        "cr0 {:#x}\ncr2 {:#x}\ncr3 {:#x}\ncr4 {:#x}\nefer {:#x}\ncpl {}\nfs_base {:#x}\ngs_base {:#x}\nidtr {:#x}\ngdtr {:#x}",
        state.cr0,
        state.cr2,
        state.cr3,
        state.cr4,
        state.efer,
        state.cpl,
        state.segments[4].base,
        state.segments[5].base,
        state.idtr.base,
        state.gdtr.base
    )
}

impl MonitorCmd for DebugTarget<'_> {
    fn handle_monitor_cmd(
        &mut self,
        text: &[u8],
        mut out: ConsoleOutput<'_>,
    ) -> Result<(), Failure> {
        let answer = self.run_monitor_command(&String::from_utf8_lossy(text))?;
        outputln!(out, "{answer}");
        Ok(())
    }
}

const HELP: &str = "\
monitor where             the instruction of the run that the machine is at
monitor goto NUMBER       go there, forwards or backwards
monitor writer ADDRESS    which instruction wrote there last
monitor registers         control registers, segment bases";
