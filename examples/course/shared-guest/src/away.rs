//! The second process: it runs vCPUs, but has no devices.

use std::collections::VecDeque;
use std::io::stdin;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::thread;

use anyhow::{Context, Result, bail};
use machine::boot::StartState;
use machine::devices::{Chipset, Waiting};
use machine::engines::{CpuModel, DbtEngine};

use crate::code::SharedCode;
use crate::cost::Cost;
use crate::home::Job;
use crate::link::{Link, Message};
use crate::memory::{ExpectsEnd, Memory};
use crate::platform::{HostClock, RemoteDevices};
use crate::vcpu::{SliceOutcome, Vcpu};

/// The vCPUs, and what this process knows about the devices.
struct SecondaryProcess {
    engine: DbtEngine,
    vcpus: Vec<(Vcpu, Waiting)>,
    link: Link,
    code: SharedCode,
    clock: HostClock,
    /// Messages that arrived during a run.
    later: VecDeque<Message>,
    accesses: u64,
    has_ended: bool,
}

/// Runs the vCPUs until the first process reports that the machine has stopped. The socket is the
/// standard input.
pub(crate) fn run(job: &Job) -> Result<()> {
    let socket = stdin().as_fd().try_clone_to_owned()?;
    let memory = Memory::shared(job.size, 1, &job.folder, ExpectsEnd::default())?;
    // The initial state of the first vCPU does not matter here.
    let start = StartState::linux_64(0);
    let (ram, model) = (memory.ram(), CpuModel::Default);
    let mut engine = DbtEngine::with_processors(job.processors, ram, &start, Chipset::Acpi, model)?;
    if job.interpret {
        engine.set_translation(None);
    }
    let vcpus = job.first..job.processors;
    let mut away = SecondaryProcess {
        code: SharedCode::new(engine.processor().ram()),
        engine,
        vcpus: vcpus.map(|n| (Vcpu::new(n), Waiting::default())).collect(),
        link: Link::new(UnixStream::from(socket)),
        clock: job.clock,
        later: VecDeque::new(),
        accesses: 0,
        has_ended: false,
    };
    while !away.has_ended {
        away.round()?;
    }
    let mut cost = Cost {
        // The first process counts device accesses.
        accesses: 0,
        code: away.code.told,
        ..Cost::default()
    };
    cost.add_statistics(&memory.statistics());
    cost.add_processors(away.engine.all_processors());
    away.link.send(&Message::Cost(cost))?;
    drop(away.engine);
    memory.leave()
}

impl SecondaryProcess {
    fn round(&mut self) -> Result<()> {
        while let Some(message) = self.poll()? {
            self.take(&message)?;
        }
        let mut best = SliceOutcome::Halted;
        for vcpu in 0..self.vcpus.len() {
            best = best.max(self.turn(vcpu)?);
            self.tell_code()?;
        }
        match best {
            _ if self.has_ended => {}
            SliceOutcome::Halted => {
                let message = self.wait()?;
                self.take(&message)?;
            }
            SliceOutcome::Paused => thread::yield_now(),
            SliceOutcome::Runnable => {}
            SliceOutcome::Shutdown => {
                self.link.send(&Message::Shutdown)?;
                while !self.has_ended {
                    let message = self.wait()?;
                    self.take(&message)?;
                }
            }
        }
        Ok(())
    }

    fn turn(&mut self, vcpu: usize) -> Result<SliceOutcome> {
        let (vcpu, waiting) = &mut self.vcpus[vcpu];
        if !vcpu.is_awake(*waiting) {
            return Ok(SliceOutcome::Halted);
        }
        let cpu = self.engine.all_processors().nth(vcpu.number.into());
        let mut far = RemoteDevices {
            link: &mut self.link,
            processor: vcpu.number,
            clock: self.clock,
            waiting,
            later: &mut self.later,
            accesses: 0,
            failure: None,
        };
        let turn = vcpu.run(cpu.context("there is no such processor")?, &mut far);
        self.accesses += far.accesses;
        far.failure.map_or(Ok(turn), Err)
    }

    /// Messages in order of arrival.
    fn poll(&mut self) -> Result<Option<Message>> {
        match self.later.pop_front() {
            Some(message) => Ok(Some(message)),
            None => self.link.poll(),
        }
    }

    fn wait(&mut self) -> Result<Message> {
        match self.later.pop_front() {
            Some(message) => Ok(message),
            None => self.link.wait(),
        }
    }

    fn tell_code(&mut self) -> Result<()> {
        self.code.tell(&mut self.link)?;
        while self.code.is_waiting() {
            let message = self.wait()?;
            self.take(&message)?;
        }
        Ok(())
    }

    /// Handles a message. No vCPU is in the middle of a run.
    fn take(&mut self, message: &Message) -> Result<()> {
        if self.code.hear(message, &mut self.link)? {
            return Ok(());
        }
        match *message {
            Message::Waiting { processor, waiting } => *self.waiting(processor)? = waiting,
            Message::Signal { processor, signal } => {
                let cpu = self.engine.all_processors().nth(processor.into());
                let cpu = cpu.context("there is no such processor")?;
                let mut vcpus = self.vcpus.iter_mut().map(|(vcpu, _)| vcpu);
                let vcpu = vcpus.find(|vcpu| vcpu.number == processor);
                vcpu.context("a signal for another process")?
                    .take(cpu, signal);
            }
            Message::End => self.has_ended = true,
            _ => bail!("an unexpected message for a processor: {message:?}"),
        }
        Ok(())
    }

    fn waiting(&mut self, processor: u8) -> Result<&mut Waiting> {
        let mut vcpus = self.vcpus.iter_mut();
        let found = vcpus.find(|(vcpu, _)| vcpu.number == processor);
        let (_, waiting) = found.context("an interrupt for another process")?;
        Ok(waiting)
    }
}
