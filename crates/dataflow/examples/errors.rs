//! Copies the lines that contain `ERROR` from the files of one directory to those of another.

use std::path::Path;
use std::time::Duration;

use chandy_lamport::{Directory, KeyGroups};
use dataflow::lines::DirectoryLines;
use dataflow::{Continuous, Job, Program, RollingFiles, Stopper};

pub(crate) fn job(input: DirectoryLines, output: &Path, tasks: u32) -> Job {
    let files = RollingFiles::new(output, |line: &String, bytes| {
        bytes.extend(line.bytes().chain(*b"\n"));
    });
    let program = Program::new(KeyGroups::new(128).expect("1 to 32,768"));
    program
        .split_source("logs", tasks, 256, input)
        .filter(|line| line.contains("ERROR"))
        .write_to(files.suffix(".log").roll_after(Duration::from_secs(10)));
    program.job()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let input = DirectoryLines::follow(Path::new("logs"), Duration::from_secs(1));
    let job = job(input, Path::new("errors"), 2);
    let snapshots = Directory::open(Path::new("snapshots"))?;
    Continuous::new().run(&job, snapshots, &Stopper::default())?;
    Ok(())
}
