//! One of many guests: it runs only when it has work to do, and gets memory when it needs it.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use machine::boot::StartState;
use machine::devices::virtio_balloon::Statistic;
use machine::engines::ResidentMemory;
use machine::kernel::allocate_ram;
use machine::{Machine, Progress};

use crate::budget::Budget;
use crate::warm::{RESERVE, TemplateVm};

pub(crate) struct Guest {
    pub(crate) number: usize,
    machine: Machine,
    /// When the guest started here, and the time on its clock at that moment.
    began: (Instant, u64),
    /// When the guest must run again.
    pub(crate) due: Instant,
    /// Size of the balloon while the guest is idle, in bytes.
    balloon: u64,
    /// Bytes of the balloon's memory that the guest has been given.
    lent: u64,
    memory: Memory,
    /// The text that the guest is expected to print.
    awaited: Option<String>,
}

/// State of a guest's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Memory {
    /// The guest has enough memory.
    Suffices,
    /// The guest has taken pages out of its balloon, and is stopped until it gets more memory.
    Lacks,
    /// The guest has been asked how much memory is free.
    Counts,
    /// The guest is inflating its balloon.
    Returns,
}

/// The result of a guest's time slice.
enum SliceOutcome {
    /// The guest has more work to do.
    Runs,
    /// The guest sleeps until its clock reaches this time.
    Sleeps(Option<u64>),
}

impl Guest {
    pub(crate) fn fork(number: usize, warm: &TemplateVm) -> Result<Self> {
        let described = Machine::loaded(allocate_ram(warm.size)?, StartState::reset());
        let described = described.balloon().time_limit(Duration::MAX);
        let machine = described.fork(&warm.point)?;
        let now = Instant::now();
        Ok(Self {
            number,
            began: (now, machine.board().now()),
            machine,
            due: now,
            balloon: warm.balloon,
            lent: 0,
            memory: Memory::Suffices,
            awaited: None,
        })
    }

    /// Runs a command in the guest's shell. The guest must be idle.
    pub(crate) fn ask(&mut self, command: &str) {
        let now = self.clock();
        self.machine.board_mut().skip_idle_to(now);
        let number = self.number;
        // The command is echoed too, but with its quotes.
        let typed = format!("{command}; echo; echo \"\"guest-{number}-$?-\n");
        self.machine.type_text(&typed);
        self.awaited = Some(format!("\nguest-{number}-"));
        self.due = Instant::now();
    }

    /// Returns whether the guest has answered, and has returned the memory that it was given for
    /// the command.
    pub(crate) fn is_done(&self) -> bool {
        self.awaited.is_none() && self.memory == Memory::Suffices
    }

    pub(crate) fn resident(&self) -> Result<ResidentMemory> {
        Ok(self.machine.resident_memory()?)
    }

    /// Runs the guest for a while, if it has enough memory.
    pub(crate) fn go_on(&mut self, budget: &Budget) -> Result<()> {
        if self.memory == Memory::Lacks && !self.borrow(budget) {
            self.due = Instant::now() + TIMEOUT;
            return Ok(());
        }
        let turn = self.run()?;
        self.hear()?;
        let has_news = self.look_at_balloon(budget);
        self.due = match turn {
            SliceOutcome::Sleeps(None) if !has_news => Instant::now() + FAR,
            SliceOutcome::Sleeps(Some(at)) if !has_news => {
                let (began, clock) = self.began;
                began + Duration::from_nanos(at.saturating_sub(clock))
            }
            _ => Instant::now(),
        };
        Ok(())
    }

    fn run(&mut self) -> Result<SliceOutcome> {
        loop {
            match self.machine.advance(INSTRUCTIONS) {
                Progress::Asleep => match self.machine.board().next_deadline() {
                    Some(next) if next <= self.clock() => {
                        self.machine.board_mut().skip_idle_to(next);
                    }
                    next => return Ok(SliceOutcome::Sleeps(next)),
                },
                Progress::Ended(stop) => {
                    let said = self.machine.console();
                    bail!("guest {} has ended: {stop:?}\n{said}", self.number);
                }
                _ => return Ok(SliceOutcome::Runs),
            }
        }
    }

    /// The time that the guest's clock must show now.
    fn clock(&self) -> u64 {
        let (began, clock) = self.began;
        clock + u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Checks for the answer. After it, the guest no longer needs the memory that it was given for
    /// the command.
    fn hear(&mut self) -> Result<()> {
        let Some(awaited) = &self.awaited else {
            return Ok(());
        };
        let said = self.machine.console();
        let answer = said.rsplit_once(awaited.as_str());
        let Some((status, _)) = answer.and_then(|(_, rest)| rest.split_once('-')) else {
            return Ok(());
        };
        if status != "0" {
            bail!(
                "guest {}: the command ended with {status}:\n{said}",
                self.number
            );
        }
        self.awaited = None;
        if self.lent > 0 {
            self.memory = Memory::Counts;
            self.machine
                .board_mut()
                .with_balloon(|own| own.ask_statistics());
        }
        Ok(())
    }

    /// Handles the balloon's requests for memory. Returns whether the guest must be notified.
    fn look_at_balloon(&mut self, budget: &Budget) -> bool {
        let Some(own) = self.machine.board().balloon() else {
            return false;
        };
        let (actual, target) = (own.actual(), own.target());
        let taken = self.balloon.saturating_sub(actual);
        match self.memory {
            Memory::Suffices if taken > self.lent => {
                if !self.borrow(budget) {
                    budget.count_wait();
                    self.memory = Memory::Lacks;
                }
                true
            }
            Memory::Counts if !own.awaits_statistics() => {
                let latest = own.statistics();
                let free = latest.and_then(|latest| latest.get(Statistic::Free));
                let spare = free.unwrap_or(0).saturating_sub(RESERVE);
                let target = (actual + spare).min(self.balloon);
                self.machine
                    .board_mut()
                    .with_balloon(|own| own.set_target(target));
                self.memory = Memory::Returns;
                true
            }
            Memory::Returns => {
                budget.take_back(self.lent - taken.min(self.lent));
                self.lent = taken.min(self.lent);
                if actual >= target {
                    self.memory = Memory::Suffices;
                }
                false
            }
            _ => false,
        }
    }

    /// Takes all the memory that the guest can use from the budget, and tells the guest.
    fn borrow(&mut self, budget: &Budget) -> bool {
        let has_room = budget.lend(self.balloon - self.lent);
        if has_room {
            self.lent = self.balloon;
            self.memory = Memory::Suffices;
            self.machine
                .board_mut()
                .with_balloon(|own| own.set_target(0));
        }
        has_room
    }
}

/// Number of instructions per time slice: a few milliseconds.
const INSTRUCTIONS: u64 = 2_000_000;
/// Time until a guest that waits for memory asks again.
const TIMEOUT: Duration = Duration::from_millis(5);
/// Time until the next time slice of a guest without any timer.
const FAR: Duration = Duration::from_secs(3600);
