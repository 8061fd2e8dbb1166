//! `--check`: verifies that a search has preempted at the code locations of an earlier race.

use std::fs;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use linux_guests::output::complain;
use machine::Machine;
use parking_lot::{Mutex, MutexGuard};
use race_finder::{Kernel, Landmark, LandmarkCode, Sources};

use super::report::POSITIONS;

pub(super) struct Check(Mutex<Vec<Position>>);

struct Position {
    landmark: Landmark,
    /// The position's instruction addresses in this kernel. Known once a guest has booted.
    code: Option<LandmarkCode>,
    /// The number of schedules that switched vCPUs at this position.
    switches: u64,
}

impl Check {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        crate::format_version::check_format_version(dir)?;
        let path = dir.join(POSITIONS);
        let text = fs::read_to_string(&path).with_context(|| {
            format!(
                "--check needs a race's directory from --report, such as DIR/race-1: {}",
                path.display()
            )
        })?;
        let landmarks = Landmark::parse_all(&text).with_context(|| path.display().to_string())?;
        if landmarks.is_empty() {
            bail!(
                "{} has no positions in the kernel: search again without --check",
                path.display()
            );
        }
        let positions = landmarks.into_iter().map(|landmark| Position {
            landmark,
            code: None,
            switches: 0,
        });
        Ok(Self(Mutex::new(positions.collect())))
    }

    fn positions(&self) -> MutexGuard<'_, Vec<Position>> {
        self.0.lock()
    }

    /// Resolves each position to its instruction addresses in the kernel that `machine` runs.
    pub(super) fn resolve_positions(
        &self,
        kernel: &Kernel,
        machine: &mut Machine,
        sources: &dyn Sources,
    ) -> Vec<Vec<u64>> {
        let find = |position: &mut Position| {
            let code = position.landmark.find(kernel, machine, sources);
            position.code.insert(code).addresses.clone()
        };
        self.positions().iter_mut().map(find).collect()
    }

    /// Adds the vCPU switch counts of one search to the totals. `switches` has one count per
    /// position.
    pub(super) fn add_switch_counts(&self, switches: impl Iterator<Item = u64>) {
        for (position, switches) in self.positions().iter_mut().zip(switches) {
            position.switches += switches;
        }
    }

    /// Prints the verdict for a search that found `races` races, and returns the exit code.
    pub(super) fn report_verdict(&self, races: u32) -> ExitCode {
        if races > 0 {
            complain("check failed: there is still a race");
            return ExitCode::FAILURE;
        }
        let positions = self.positions();
        for position in positions.iter() {
            complain(format_args!(
                "{}: {}",
                position.landmark,
                position.describe_result()
            ));
        }
        if positions.iter().any(|position| position.switches == 0) {
            complain(
                "check incomplete: not every position was reached, so the fix is untested. Use the program and the modules of the report, or more time",
            );
            return ExitCode::from(NOT_REACHED);
        }
        complain("check passed: every position was reached, and no race was found");
        ExitCode::SUCCESS
    }
}

impl Position {
    fn describe_result(&self) -> String {
        let code = self.code.as_ref();
        let Some(code) = code.filter(|code| !code.addresses.is_empty()) else {
            return "never reached: there is no such function, or it is inlined in code without debug information".to_owned();
        };
        let place = match code.line {
            Some(line) => format!("at line {line}"),
            None => "anywhere in the function, as the line has changed or is unknown".to_owned(),
        };
        match self.switches {
            0 if code.line.is_none() => "never reached".to_owned(),
            0 => format!("never reached {place}"),
            count => format!("{count} switches {place}"),
        }
    }
}

const NOT_REACHED: u8 = 3;
