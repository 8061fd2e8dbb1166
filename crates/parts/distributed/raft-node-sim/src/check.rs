//! The one call that tests a state machine.

mod run;
mod scenarios;

use std::fmt::{self, Debug};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use raft_node::disk::Disk;
use raft_node::host::{Host, Request, Response, Start};
use raft_node::{Config, Error, NodeError, StateMachine};

use crate::{Failure, Mistake};
use run::Run;

/// The source from which your generators draw commands and queries.
#[derive(Debug)]
pub struct Random {
    state: u64,
    commands: u64,
}

impl Random {
    /// Returns a number below `bound`, which must be positive.
    pub fn below(&mut self, bound: u64) -> u64 {
        seeded_rng::splitmix64(&mut self.state) % bound
    }

    /// Returns the number of commands that this run has generated before. The first one is always
    /// applied, so it can create a schema.
    pub fn commands(&self) -> u64 {
        self.commands
    }
}

type Open = dyn Fn(&Path, Start, Config, Arc<dyn Disk>, u64) -> Result<Host, NodeError>;
type Generator = Box<dyn Fn(&mut Random) -> Result<Request, Error>>;

/// One version of the application, without its types.
struct Program {
    start: Arc<Open>,
    command: Generator,
}

impl Program {
    fn new<M: StateMachine>(
        open: impl Fn(&Path) -> io::Result<M> + Send + Sync + 'static,
        command: impl Fn(&mut Random) -> M::Command + 'static,
    ) -> Self {
        let open = Arc::new(open);
        let start = move |root: &Path, start, config, disk, seed| {
            let (open, root) = (open.clone(), root.to_owned());
            Host::open(start, config, disk, seed, move |group| {
                let directory = root.join(group.to_string());
                std::fs::create_dir_all(&directory)?;
                open(&directory)
            })
        };
        Self {
            start: Arc::new(start),
            command: Box::new(move |random| Request::propose::<M>(&command(random))),
        }
    }
}

/// A test of a state machine. The [crate's page](crate) has an example.
#[must_use = "call `run`"]
pub struct Check {
    program: Program,
    previous: Option<Program>,
    query: Generator,
    /// Fails with both answers if they differ.
    compare: fn(&Response, &Response) -> Result<(), String>,
    seeds: RangeInclusive<u64>,
    has_power_failures: bool,
}

impl Check {
    /// Prepares a test. `open` gets a directory for one replica, in which the engine must keep all
    /// that it stores. `command` and `query` generate requests; the queries should together cover
    /// the whole state.
    pub fn new<M: StateMachine<Answer: PartialEq + Debug>>(
        open: impl Fn(&Path) -> io::Result<M> + Send + Sync + 'static,
        command: impl Fn(&mut Random) -> M::Command + 'static,
        query: impl Fn(&mut Random) -> M::Query + 'static,
    ) -> Self {
        Self {
            program: Program::new(open, command),
            previous: None,
            query: Box::new(move |random| Request::query::<M>(&query(random))),
            compare: |one, other| match [one, other].map(Response::value::<M::Answer>) {
                [Ok(one), Ok(other)] if one == other => Ok(()),
                [Ok(one), Ok(other)] => Err(format!("{one:?} and {other:?}")),
                [Err(error), _] | [_, Err(error)] => Err(error.to_string()),
            },
            seeds: 0..=4,
            has_power_failures: true,
        }
    }

    /// Also tests a rolling upgrade from an earlier program, while that program's commands arrive.
    pub fn upgrade_from<Old: StateMachine>(
        self,
        open: impl Fn(&Path) -> io::Result<Old> + Send + Sync + 'static,
        command: impl Fn(&mut Random) -> Old::Command + 'static,
    ) -> Self {
        let previous = Some(Program::new(open, command));
        Self { previous, ..self }
    }

    /// Sets the seeds. Each runs all scenarios. Default: `0..=4`.
    pub fn seeds(self, seeds: RangeInclusive<u64>) -> Self {
        Self { seeds, ..self }
    }

    /// Leaves out power failures, for an engine whose syncs the simulator cannot see.
    pub fn without_power_failures(self) -> Self {
        Self {
            has_power_failures: false,
            ..self
        }
    }

    /// Runs the test.
    ///
    /// # Errors
    ///
    /// The first failure, with its seed.
    ///
    /// # Panics
    ///
    /// If there are no seeds, or the temporary directory cannot be used.
    pub fn run(self) -> Result<(), Failure> {
        assert!(!self.seeds.is_empty(), "there are no seeds to run");
        // A rare mistake must get all seeds of its own scenario, before a later one is blamed.
        for (mistake, scenario) in scenarios::ALL {
            if mistake == Mistake::UnsyncedCheckpoint && !self.has_power_failures {
                continue;
            }
            for seed in self.seeds.clone() {
                let mut run = Run::new(&self, seed, mistake);
                scenario(&mut run).map_err(|symptom| Failure {
                    seed,
                    mistake: run.suspected,
                    symptom,
                })?;
            }
        }
        Ok(())
    }
}

impl Debug for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check")
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}
