//! Saves a race as a recording.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use linux_guests::new_file::NewFile;
use machine::Machine;
use machine::engines::Engine;
use machine::replay::Recording;
use machine::vm_replay::Header;
use race_finder::{MinimalReproducer, Search};

use crate::config::{Config, log_path};
use crate::snapshot;

/// Records the run from the search's checkpoint up to the fault. Returns the VM and the file name.
pub(super) fn save(
    config: &Config,
    search: &mut Search,
    mut machine: Machine,
    (race, finding): (&MinimalReproducer, &str),
) -> Result<(Machine, String)> {
    search.prepare_replay(&mut machine, &race.found)?;
    let (engine, mut board) = machine.into_parts();
    let mut engine = Engine::Dbt(Box::new(engine));
    let path = reserve_name()?;
    let mut options = config.hardware_options();
    options.extend([
        format!("--turns={}", race.found.turns),
        "--from-end".to_owned(),
        format!("--finding={finding}"),
    ]);
    snapshot::save_to(&path, &options, &mut engine, &mut board).inspect_err(|_| {
        // Remove the empty file that has reserved the name.
        let _ = fs::remove_file(&path);
    })?;
    let Engine::Dbt(engine) = engine else {
        bail!("a race can be recorded only on the dbt engine");
    };
    let mut recording = Recording::new(&Header {
        ns_per_tick: config.processor.ns_per_instruction,
        ..Header::default()
    });
    let mut machine = Machine::of_parts(*engine, board);
    race.found.run(&mut machine);
    let (engine, board) = machine.parts_mut();
    recording.end(engine, board)?;
    let log = log_path(&path);
    let written = NewFile::create(&log).and_then(|file| {
        file.file().write_all(&recording.take())?;
        file.keep()
    });
    written.with_context(|| format!("cannot write {}", log.display()))?;
    search.resume(&mut machine);
    Ok((machine, path.display().to_string()))
}

/// Whether a file is the snapshot or log of an earlier race. These files are not copied into the
/// guest.
pub(super) fn is_recording(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    let number = name.and_then(|name| {
        let name = name.strip_prefix(PREFIX)?;
        let name = name.strip_suffix(".log").unwrap_or(name);
        name.strip_suffix(".vm")
    });
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Reserves the first unused name by creating the file, because other searchers compete for it.
fn reserve_name() -> Result<PathBuf> {
    for number in 1..1000 {
        let name = PathBuf::from(format!("{PREFIX}{number}.vm"));
        match File::create_new(&name) {
            Ok(_) => return Ok(name),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot write {}", name.display()));
            }
        }
    }
    bail!("race-1.vm and all that follow are taken");
}

const PREFIX: &str = "race-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_race_recordings() {
        let names = [
            "race-1.vm",
            "a/race-12.vm.log",
            "race-test.vm",
            "race-1",
            "x.vm",
        ];
        let left_out = names.map(|name| is_recording(Path::new(name)));
        assert_eq!(left_out, [true, true, false, false, false]);
    }
}
