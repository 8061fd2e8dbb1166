//! Migrates a thread between processes in the middle of a recursion. This works because all
//! processes map the thread's stack at the same address.
//!
//! Run with `cargo run --release -p page-dsm --features linux --example moving-thread`.
#![expect(clippy::print_stdout, reason = "its output is what it is for")]

#[cfg(all(test, target_arch = "x86_64"))]
mod tests;
#[cfg(target_arch = "x86_64")]
mod thread;

#[cfg(target_arch = "x86_64")]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    use page_dsm::linux::{Options, Peers, Region};
    use std::process::Command;

    const NODES: u8 = 2;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [node, directory] = &arguments[..] {
        let node = node.parse()?;
        let peers = Peers::Folder(directory.into());
        let region = Region::join(Options::new(node, NODES, peers, thread::PAGES))?;
        let summary = thread::run_host(&region, node.into(), NODES.into())?;
        println!(
            "process {node}: one thread has found {} solutions of the eight queens, and moved {} \
             times between the processes; {} pages came here for that, and {:.1?} were spent on \
             the thread",
            summary.solutions, summary.moves, summary.pages, summary.time
        );
        region.leave()?;
        return Ok(());
    }
    thread::disable_aslr()?;
    let directory = tempfile::tempdir()?;
    let start = |node: u8| {
        let program = std::env::current_exe()?;
        Command::new(program)
            .arg(node.to_string())
            .arg(directory.path())
            .spawn()
    };
    for mut process in (0..NODES).map(start).collect::<Result<Vec<_>, _>>()? {
        let status = process.wait()?;
        if !status.success() {
            return Err(format!("a process ended with {status}").into());
        }
    }
    Ok(())
}

#[cfg(not(target_arch = "x86_64"))]
fn main() {
    println!("skipped: the thread is moved by instructions of x86-64");
}
